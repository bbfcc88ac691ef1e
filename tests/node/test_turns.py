"""Tasks that share each iteration of the event loop."""

import asyncio

from retinue.node.turns import Turns


def turns_by_iteration(slice_s, cancelled=()):
    """Four tasks take two turns each. Returns who had one, for each iteration in which any did."""

    async def main():
        turns, iterations = Turns(slice_s), [[]]

        async def work(number):
            for _ in range(2):
                await turns.wait()
                iterations[-1].append(number)
                await asyncio.sleep(0)

        tasks = [asyncio.create_task(work(number)) for number in range(4)]
        while not all(task.done() for task in tasks):
            await asyncio.sleep(0)
            iterations.append([])
            for number in cancelled:
                tasks[number].cancel()
        return [numbers for numbers in iterations if numbers]

    return asyncio.run(main())


def test_nobody_waits_while_the_slice_lasts():
    assert turns_by_iteration(60) == [[0, 1, 2, 3]] * 2


def test_after_the_slice_the_others_continue_in_order_in_later_iterations():
    assert turns_by_iteration(0) == [[0], [1], [2], [3]] * 2


def test_a_cancelled_task_gives_up_its_turn():
    assert turns_by_iteration(0, cancelled=[1]) == [[0], [2], [3]] * 2
