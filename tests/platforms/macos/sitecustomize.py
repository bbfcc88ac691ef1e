"""Makes Python on Linux look like Python on macOS, in every process that has this directory in PYTHONPATH."""

import ctypes
import errno
import os
import platform
import resource
import select
import selectors
import socket
import sys
import time

import psutil

OPEN_MAX = 10_240
SYSCTL = {b"kern.bootsessionuuid": b"0B00-7ED", b"machdep.cpu.brand_string": b"Apple M1"}

platform.system = lambda: "Darwin"
selectors.DefaultSelector = selectors.PollSelector
socket.TCP_KEEPALIVE = socket.TCP_KEEPIDLE
LINUX_ONLY = {
    os: "O_DIRECT O_NOATIME O_PATH O_TMPFILE copy_file_range eventfd fdatasync getrandom getxattr memfd_create "
    "pidfd_open pipe2 posix_fadvise posix_fallocate sched_getaffinity sched_setaffinity splice timerfd_create waitid",
    resource: "prlimit",
    select: "epoll",
    socket: "AF_NETLINK MSG_MORE SOCK_CLOEXEC SOCK_NONBLOCK SO_PEERCRED TCP_CORK TCP_INFO TCP_KEEPIDLE TCP_QUICKACK "
    "TCP_USER_TIMEOUT",
    time: "CLOCK_BOOTTIME pthread_getcpuclockid",
}
for module, names in LINUX_ONLY.items():
    for name in names.split():
        vars(module).pop(name, None)


def hide_proc(event, arguments):
    """Only psutil, which has other sources on macOS, may read /proc and /sys."""
    if event in ("open", "os.listdir", "os.scandir") and str(arguments[0]).startswith(("/proc", "/sys")):
        frame = sys._getframe()
        while frame := frame.f_back:
            if frame.f_globals.get("__name__", "").startswith("psutil"):
                return
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), arguments[0])


sys.addaudithook(hide_proc)


@ctypes.CFUNCTYPE(
    ctypes.c_int, ctypes.c_char_p, ctypes.c_void_p, ctypes.POINTER(ctypes.c_size_t), ctypes.c_void_p, ctypes.c_size_t
)
def sysctlbyname(name, value, size, new_value, new_size):
    if name not in SYSCTL or size[0] <= len(SYSCTL[name]) or new_value or new_size:
        return -1
    size[0] = len(SYSCTL[name]) + 1
    ctypes.memmove(value, SYSCTL[name], size[0])
    return 0


class Library(ctypes.CDLL):
    def __getitem__(self, name):
        if name in ("malloc_trim", "mallopt", "prctl"):
            raise AttributeError(name)
        return sysctlbyname if name == "sysctlbyname" else super().__getitem__(name)


def setrlimit(kind, limits, real=resource.setrlimit):
    if kind == resource.RLIMIT_NOFILE and limits[0] > OPEN_MAX:
        raise ValueError("current limit exceeds maximum limit")
    real(kind, limits)


def getrusage(who, real=resource.getrusage):
    usage = real(who)
    return resource.struct_rusage((*usage[:2], usage.ru_maxrss * 1024, *usage[3:]))


def posix_spawn(*arguments, real=os.posix_spawn, **options):
    if options.get("setsid"):
        raise NotImplementedError("posix_spawn: setsid unavailable on this platform")
    return real(*arguments, **options)


ctypes.CDLL, resource.setrlimit, resource.getrusage, os.posix_spawn = Library, setrlimit, getrusage, posix_spawn
setrlimit(resource.RLIMIT_NOFILE, (256, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
# The boot time moves whenever the clock is set; the start times of processes do not.
psutil.boot_time = time.time


def clock_gettime(clock, real=time.clock_gettime):
    if clock < 0:  # the CPU clock of another process
        raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
    return real(clock)


time.clock_gettime = clock_gettime
if hasattr(os, "process_cpu_count"):  # On Linux, it needs `sched_getaffinity`.
    os.process_cpu_count = os.cpu_count
