"""The C allocator: its options, and returning freed memory to the system. Only glibc needs either."""

import ctypes
import gc
import mmap
import resource
import time

# Options of glibc's `mallopt`: the free memory that the heap keeps, and the size from which a block gets its own mmap.
# Frames are below that size. Large dictionaries are above it, so they leave no holes in the heap when they grow.
M_TRIM_THRESHOLD, M_MMAP_THRESHOLD, M_ARENA_MAX = -1, -3, -8
KEPT_FREE_BYTES, MAPPED_BYTES = 64 << 20, 5 << 20

TRIM_BYTES = 64 << 20
"""The heap is trimmed each time a node's data has shrunk by this many bytes.

It is also about how much of the heap's large free blocks one tick returns to the system.
"""

BLOCK_SIZES = (4 << 20, 512 << 10)
"""The sizes of the blocks that `trim_chunk` allocates to find free memory, and return it ahead of `malloc_trim`.

They are below `MAPPED_BYTES`, so that they come from the heap.
"""

MIN_BYTES = 4 << 20
"""A smaller decrease of the data is not worth a trim."""

FOLLOW_UPS_S = (2.0, 10.0, 40.0)
"""The heap is also trimmed this long after the last decrease: the log and buffers hold deleted values for a while."""

COLLECTED_BYTES = 64 << 20
"""With less data than this, a follow-up trim begins with a full garbage collection, which is then short.

That empties Python's free lists, of which a single object keeps a whole arena of deleted small values.
"""

PAUSE_FACTOR = 10
"""The pause after a trim, as a multiple of its duration."""

_LIBRARY = ctypes.CDLL(None)
_IS_GLIBC = hasattr(_LIBRARY, "malloc_trim")
if _IS_GLIBC:
    _LIBRARY.malloc.restype = _LIBRARY.sbrk.restype = ctypes.c_void_p
    _LIBRARY.malloc.argtypes, _LIBRARY.sbrk.argtypes = [ctypes.c_size_t], [ctypes.c_ssize_t]
    _LIBRARY.free.argtypes = [ctypes.c_void_p]
    _LIBRARY.madvise.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int]
    _LIBRARY.mincore.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_char_p]


def tune_allocator() -> None:
    """Release the memory used to load the store, and keep up to 64 MiB free from now on.

    By default the heap shrinks after each burst of large values, and the next burst pays a page fault for every 4 kB.
    """
    if not _IS_GLIBC:
        return
    _LIBRARY.malloc_trim(0)
    _LIBRARY.mallopt(M_TRIM_THRESHOLD, KEPT_FREE_BYTES)
    _LIBRARY.mallopt(M_MMAP_THRESHOLD, MAPPED_BYTES)
    if resource.getrlimit(resource.RLIMIT_AS)[0] != resource.RLIM_INFINITY:
        _LIBRARY.mallopt(M_ARENA_MAX, 1)  # The arena of each thread would reserve 64 MiB of address space.


def trim_chunk() -> bool:
    """Return some free memory to the system. True if that was the last of it.

    `malloc_trim` cannot be interrupted, and takes about 0.1 s for each GB. So the large free blocks go first,
    `TRIM_BYTES` at a time: they are found by allocating them, which touches almost none of their pages.
    """
    if not _IS_GLIBC:
        return True
    blocks: list[int | None] = []
    heap_end, returned_bytes = _LIBRARY.sbrk(0), 0
    try:
        for size_bytes in BLOCK_SIZES:
            while returned_bytes < TRIM_BYTES:
                blocks.append(address := _LIBRARY.malloc(size_bytes))
                if address is None or address + size_bytes > heap_end:  # No free block was large enough.
                    break
                returned_bytes += _discard_pages(address, size_bytes)
    finally:
        for address in blocks:
            _LIBRARY.free(address)
    if returned_bytes >= TRIM_BYTES:
        return False
    _LIBRARY.malloc_trim(0)
    return True


def _discard_pages(address: int, size_bytes: int) -> int:
    """Return the whole pages of an allocated block to the system, and return their size in bytes.

    If the block's middle page is not resident, the block counts as returned already, and the result is 0.
    """
    page = mmap.PAGESIZE
    start, end = -(-address // page) * page, (address + size_bytes) // page * page
    residency = ctypes.create_string_buffer(1)
    _LIBRARY.mincore((start + end) // 2 // page * page, page, residency)
    if not residency.raw[0] & 1 or _LIBRARY.madvise(start, end - start, mmap.MADV_DONTNEED):
        return 0
    return end - start


class Trimmer:
    """Trims the heap when a node's data or a proxy's buffers have shrunk. It has no timer: call `tick` periodically."""

    def __init__(self) -> None:
        self._peak_bytes = 0
        """The largest size that the data has had since it last shrank by at least `MIN_BYTES`."""
        self._freed_bytes = 0
        self._follow_ups_s: list[float] = []
        self._paused_until_s = 0.0

    @property
    def is_idle(self) -> bool:
        """Whether no trim will be due unless the data shrinks."""
        return not self._follow_ups_s

    def tick(self, data_bytes: int, now_s: float) -> bool:
        """Trim the heap if that is due now that the data has `data_bytes`. Returns whether a trim was due."""
        self._peak_bytes = max(self._peak_bytes, data_bytes)
        if self._peak_bytes - data_bytes >= MIN_BYTES:
            self._freed_bytes += self._peak_bytes - data_bytes
            self._peak_bytes = data_bytes
            self._follow_ups_s = [now_s + delay_s for delay_s in FOLLOW_UPS_S]
        if self.is_idle or now_s < self._paused_until_s:
            return False
        if self._freed_bytes < TRIM_BYTES and now_s < self._follow_ups_s[0]:
            return False
        began_s = time.thread_time()
        if now_s >= self._follow_ups_s[0] and data_bytes < COLLECTED_BYTES:
            gc.collect()
        if trim_chunk():
            self._freed_bytes = 0
            self._follow_ups_s = [due_s for due_s in self._follow_ups_s if due_s > now_s]
            self._paused_until_s = now_s + (time.thread_time() - began_s) * PAUSE_FACTOR
        return True
