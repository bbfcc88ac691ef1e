"""Whole clusters on virtual time: the real core, with simulated clocks, disks and links, and faults drawn from a seed.

How a run works (`simulation`):

1. The seed draws a plan (`faults`): the write quorum, how bad the network is, and how often each fault happens.
2. A cluster of six nodes starts (`cluster`). Each node steps the core and the executor (`node`), commits to a disk in
   memory (`disk`) and sends messages (`network`). Everything happens in the order of one heap of actions
   (`virtual_time`). So a run takes no longer than its computing, and a seed always gives the same run.
3. Clients read and write (`clients`, `pipelines`) while the faults happen. An oracle sees all disks at once and notes
   every broken promise the moment it happens (`oracle`).
4. All faults end. Six seconds of virtual time later, and more where delays are long, all nodes must hold the same.
   Then the checks of `retinue.checking` judge what the clients saw.

To repeat a failing seed, event by event:

    ./run.sh retinue simulate --seed 1234 --trace

To extend it:

* A fault is a method of `faults.Faults`, with its number in a plan.
* What clients do is a generator in `clients.SimulatedClient`, with a weight in `Habits.mix`.
* A new event or effect of the core goes through `SimulatedNode`, what it saves through `SimulatedDisk.commit`.
* A promise that must hold at every moment is a method of `oracle.Oracle`.
* A mutant takes one rule of the protocol away, to show that the checks would notice. It is a subclass of the part that
  has the rule, with that rule overridden:

      @mutant("a write is committed on W nodes")
      class _OneAcknowledgementTooFew(Leadership):
          @property
          def acks_needed(self) -> int:
              return self.quorum - 1

  `retinue simulate --mutant one-acknowledgement-too-few` must fail for some seed, else the rule is not tested.
  `tests/simulator` runs every mutant from a seed that is known to fail.
"""
