"""Deterministic simulation: whole clusters on virtual time, with the real core and faults drawn from a seed.

Begin with `simulation`. A run works as follows:

1. The seed draws a plan (`faults`): the write quorum, the network conditions, and how often each fault is injected.
2. A cluster of six nodes starts (`cluster`). Each node drives the core and the executor (`node`), commits to a disk in
   memory (`disk`) and sends messages (`network`). Everything happens in the order of one heap of actions
   (`virtual_time`). So a run takes only its CPU time, and a seed always gives the same run.
3. Clients read and write (`clients`, `pipelines`) while faults are injected. An oracle sees all disks at once and
   records each violation of an invariant when it happens (`oracle`). In a quarter of the runs further clients change
   collections and wait for jobs (`collection_clients`); a model checks what they see (`collection_checks`).
   With `--circuits`, clients go through proxies (`circuit_clients`), over links that are cut (`circuit_links`).
4. All faults end. Within six seconds of virtual time, or more if delays are long, all nodes must converge.
   Then `retinue.lab.histories` checks the clients' history.

To replay a failing seed, event by event:

    ./run.sh retinue simulate --seed 1234 --trace

To extend it:

* A fault is a method of `faults.FaultInjector`, with its count in a plan.
* A client operation is a generator in `clients.SimulatedClient`, with a weight in `Workload.mix`.
* A new event or effect of the core goes through `SimulatedNode`, its saves through `SimulatedDisk.commit`.
* An invariant that must hold at all times is a method of `oracle.Oracle`. If it is about the memory of one node, it
  belongs in `invariants`.
* A mutant removes one rule of the protocol, to show that the checks would notice. It is a subclass of the part that
  has the rule, with that rule overridden:

      @mutant("a retry gets the first result")
      class _NoRequestIdCheck(Leadership):
          def _replayed(self, write: Write) -> bool:
              return False

  `retinue simulate --mutant no-request-id-check` must fail for some seed, else the rule is not tested.
  `tests/lab/simulator` runs every mutant from a seed that is known to fail.
"""
