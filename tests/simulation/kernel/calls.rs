//! The functions of the C library that the simulation replaces.
//!
//! The linker prefers the definitions of a program to those of a shared library. So the standard
//! library, tokio and all other crates of the test program call the functions here. If a new
//! dependency waits or reads the time in another way, a run hangs or the test of determinism fails,
//! and its function must be added.

#![allow(unsafe_code, reason = "these functions replace those of the C library")]

use std::cell::Cell;
use std::ffi::{CStr, c_char, c_int, c_long, c_uint, c_void};
use std::net::SocketAddrV4;
use std::sync::atomic::{AtomicPtr, AtomicU32, Ordering::Relaxed};
use std::time::Duration;
use std::{mem, ptr, slice};

use libc::{epoll_event, iovec, pthread_t, sockaddr_in, socklen_t, timespec};
use quipu::types::EARLIEST_TIME_MS;

use super::descriptors::FIRST_FD;
use super::network::{Errno, Socket};
use super::scheduler::{Event, ThreadId};
use super::{CURRENT, lock, run_next, stall_sometimes, wait, wait_for_turn, with, yield_now};

/// The value of the monotonic clock at the start. Programs subtract durations from the present
/// time.
const UPTIME: Duration = Duration::from_secs(1_000_000);
/// The value of the wall clock at the start: two years after the earliest time that servers accept.
const START_MS: i64 = EARLIEST_TIME_MS + 2 * 365 * 24 * 3_600_000;
const PROCESSORS: usize = 2;

type ThreadMain = extern "C" fn(*mut c_void) -> *mut c_void;

/// Defines functions that run their body in a simulated thread if the condition holds, and
/// otherwise call the C library.
///
/// A body returns a `Result` with the error number. The body is an `unsafe` block, which may use
/// the pointers among the arguments as the manual page of the function describes them.
macro_rules! replace {
    ($(
        fn $name:ident($($arg:ident: $type:ty),* $(,)?) -> $result:ty
        $(where ($condition:expr))? $body:block
    )*) => {$(
        #[unsafe(no_mangle)]
        #[allow(unused_unsafe, clippy::redundant_closure_call, reason = "the bodies differ")]
        unsafe extern "C" fn $name($($arg: $type),*) -> $result {
            if CURRENT.get().is_some() $(&& $condition)? {
                // SAFETY: the caller follows the contract of the C function.
                let outcome: Result<$result, Errno> = (|| unsafe { $body })();
                return outcome.unwrap_or_else(|errno| {
                    // SAFETY: the location belongs to this thread.
                    unsafe { *libc::__errno_location() = errno };
                    -1
                });
            }
            static REAL: AtomicPtr<c_void> = AtomicPtr::new(ptr::null_mut());
            let real = real_function(&REAL, concat!(stringify!($name), "\0"));
            // SAFETY: the C function has this signature. Variadic integers are passed like other
            // integers.
            unsafe {
                mem::transmute::<*mut c_void, unsafe extern "C" fn($($type),*) -> $result>(real)(
                    $($arg),*
                )
            }
        }
    )*};
}

// Time, randomness and threads.
replace! {
    fn clock_gettime(clock: c_int, time: *mut timespec) -> c_int {
        let now = with(|kernel, thread| {
            if clock != libc::CLOCK_REALTIME {
                return UPTIME + kernel.scheduler.now();
            }
            let offset_ms = kernel.clock_offsets.get(&kernel.scheduler.host(thread)).unwrap_or(&0);
            Duration::from_millis((START_MS + offset_ms) as u64) + kernel.scheduler.now()
        });
        *time = timespec { tv_sec: now.as_secs() as _, tv_nsec: now.subsec_nanos().into() };
        stall_sometimes();
        Ok(0)
    }
    fn nanosleep(time: *const timespec, left: *mut timespec) -> c_int {
        sleep_until(now() + duration(*time))
    }
    fn clock_nanosleep(
        clock: c_int,
        flags: c_int,
        time: *const timespec,
        left: *mut timespec,
    ) -> c_int {
        sleep_until(deadline(*time, flags == libc::TIMER_ABSTIME))
    }
    fn getrandom(bytes: *mut u8, count: usize, flags: c_uint) -> isize {
        with(|kernel, _| (0..count).for_each(|at| *bytes.add(at) = kernel.rng.next() as u8));
        Ok(count as isize)
    }
    fn syscall(number: c_long, a: usize, b: usize, c: usize, d: usize, e: usize, f: usize) -> c_long
        where ([libc::SYS_futex, libc::SYS_getrandom].contains(&number))
    {
        if number == libc::SYS_getrandom {
            return Ok(getrandom(a as *mut u8, b, 0) as c_long);
        }
        futex(a as *const AtomicU32, b as c_int, c as u32, d as *const timespec)
    }
    fn sched_yield() -> c_int {
        yield_now();
        Ok(0)
    }
    fn pthread_create(
        handle: *mut pthread_t,
        settings: *const c_void,
        main: ThreadMain,
        argument: *mut c_void,
    ) -> c_int {
        with(|kernel, parent| {
            let thread = kernel.scheduler.add_thread(kernel.scheduler.process(parent));
            let start = Box::into_raw(Box::new(ThreadStart { thread, main, argument }));
            assert_eq!(
                pthread_create(handle, settings, run_thread, start.cast()),
                0,
                "too many threads"
            );
            kernel.scheduler.start_thread(thread, *handle);
        });
        Ok(0)
    }
    fn pthread_join(handle: pthread_t, result: *mut *mut c_void) -> c_int {
        if let Some(thread) = with(|kernel, _| kernel.scheduler.live_thread(handle)) {
            wait(Event::Exit(thread), None);
        }
        Ok(with(|_, _| pthread_join(handle, result)))
    }
}

// The properties of the machine, which must not differ between real machines.
replace! {
    fn sched_getaffinity(pid: c_int, bytes: usize, set: *mut libc::cpu_set_t) -> c_int {
        libc::CPU_ZERO(&mut *set);
        (0..PROCESSORS).for_each(|processor| libc::CPU_SET(processor, &mut *set));
        Ok(0)
    }
    fn getrlimit64(resource: c_int, limit: *mut libc::rlimit64) -> c_int {
        *limit = libc::rlimit64 { rlim_cur: 1 << 16, rlim_max: 1 << 16 };
        Ok(0)
    }
    // Servers read further limits from /proc and /sys. Their data is on simulated disks, but
    // certificates are real files.
    fn open64(path: *const c_char, flags: c_int, mode: c_uint) -> c_int
        where (describes_machine(path))
    {
        Err(libc::ENOENT)
    }
    // The result is a pointer, which is null after a failure.
    fn opendir(path: *const c_char) -> isize where (describes_machine(path)) {
        *libc::__errno_location() = libc::ENOENT;
        Ok(0)
    }
}

// Waiting for descriptors.
replace! {
    fn epoll_create1(flags: c_int) -> c_int { Ok(open()) }
    fn eventfd(value: c_uint, flags: c_int) -> c_int { Ok(open()) }
    fn epoll_ctl(epoll: c_int, operation: c_int, fd: c_int, event: *mut epoll_event) -> c_int {
        let watcher = (operation != libc::EPOLL_CTL_DEL).then(|| (epoll, (*event).u64));
        with(|kernel, _| kernel.descriptors.watch(fd, watcher));
        Ok(0)
    }
    fn epoll_wait(
        epoll: c_int,
        events: *mut epoll_event,
        count_max: c_int,
        timeout_ms: c_int,
    ) -> c_int {
        let ready = poll(epoll, count_max as usize, u64::try_from(timeout_ms).ok());
        ptr::copy_nonoverlapping(ready.as_ptr(), events, ready.len());
        Ok(ready.len() as c_int)
    }
    // tokio duplicates only its `epoll` descriptor. The same number does as well, because closing
    // it has no effect.
    fn fcntl(fd: c_int, command: c_int, argument: usize) -> c_int where (fd >= FIRST_FD) {
        match command {
            libc::F_DUPFD_CLOEXEC => Ok(fd),
            libc::F_GETFL => Ok(libc::O_NONBLOCK),
            _ => Ok(0),
        }
    }
    fn ioctl(fd: c_int, request: usize, argument: usize) -> c_int where (fd >= FIRST_FD) { Ok(0) }
    fn close(fd: c_int) -> c_int where (fd >= FIRST_FD) {
        with(|kernel, _| kernel.descriptors.close(fd, &mut kernel.network));
        Ok(0)
    }
}

// Sockets.
replace! {
    fn socket(family: c_int, kind: c_int, protocol: c_int) -> c_int {
        if family == libc::AF_INET { Ok(open()) } else { Err(libc::EAFNOSUPPORT) }
    }
    fn bind(fd: c_int, address: *const sockaddr_in, bytes: socklen_t) -> c_int
        where (fd >= FIRST_FD)
    {
        with(|kernel, thread| {
            let socket =
                kernel.network.listen(kernel.scheduler.host(thread), from_c(*address).port())?;
            kernel.descriptors.attach(fd, socket);
            Ok(0)
        })
    }
    fn listen(fd: c_int, backlog: c_int) -> c_int where (fd >= FIRST_FD) { Ok(0) }
    fn accept4(fd: c_int, peer: *mut sockaddr_in, bytes: *mut socklen_t, flags: c_int) -> c_int
        where (fd >= FIRST_FD)
    {
        with(|kernel, thread| {
            let Some(Socket::Listener(listener)) = kernel.descriptors.socket(fd) else {
                return Err(libc::EINVAL);
            };
            let end = kernel.network.accept(listener)?;
            let accepted = kernel.descriptors.open(kernel.scheduler.process(thread));
            kernel.descriptors.attach(accepted, Socket::Stream(end));
            (*peer, *bytes) = to_c(kernel.network.peer_address(end));
            Ok(accepted)
        })
    }
    fn connect(fd: c_int, address: *const sockaddr_in, bytes: socklen_t) -> c_int
        where (fd >= FIRST_FD)
    {
        with(|kernel, thread| {
            let end = kernel.network.connect(kernel.scheduler.host(thread), from_c(*address));
            kernel.descriptors.attach(fd, Socket::Stream(end));
        });
        Err(libc::EINPROGRESS)
    }
    fn getsockname(fd: c_int, address: *mut sockaddr_in, bytes: *mut socklen_t) -> c_int
        where (fd >= FIRST_FD)
    {
        let found = with(|kernel, _| Some(kernel.network.address(kernel.descriptors.socket(fd)?)));
        (*address, *bytes) = to_c(found.ok_or(libc::ENOTCONN)?);
        Ok(0)
    }
    fn getpeername(fd: c_int, address: *mut sockaddr_in, bytes: *mut socklen_t) -> c_int
        where (fd >= FIRST_FD)
    {
        let found = with(|kernel, _| {
            kernel.descriptors.stream(fd).map(|end| kernel.network.peer_address(end))
        });
        (*address, *bytes) = to_c(found?);
        Ok(0)
    }
    fn setsockopt(
        fd: c_int,
        level: c_int,
        option: c_int,
        value: *const c_void,
        bytes: socklen_t,
    ) -> c_int
        where (fd >= FIRST_FD) { Ok(0) }
    fn getsockopt(
        fd: c_int,
        level: c_int,
        option: c_int,
        value: *mut c_int,
        bytes: *mut socklen_t,
    ) -> c_int
        where (fd >= FIRST_FD)
    {
        if (level, option) != (libc::SOL_SOCKET, libc::SO_ERROR) {
            return Err(libc::ENOPROTOOPT);
        }
        *value = with(|kernel, _| kernel.network.error(kernel.descriptors.stream(fd).ok()?))
            .unwrap_or(0);
        Ok(0)
    }
    fn shutdown(fd: c_int, how: c_int) -> c_int where (fd >= FIRST_FD) {
        with(|kernel, _| kernel.descriptors.stream(fd).map(|end| kernel.network.shut_down(end)))?;
        Ok(0)
    }
    fn recv(fd: c_int, bytes: *mut u8, count: usize, flags: c_int) -> isize where (fd >= FIRST_FD) {
        let is_peek = flags & libc::MSG_PEEK != 0;
        let read =
            with(|kernel, _| kernel.network.read(kernel.descriptors.stream(fd)?, count, is_peek))?;
        ptr::copy_nonoverlapping(read.as_ptr(), bytes, read.len());
        Ok(read.len() as isize)
    }
    fn send(fd: c_int, bytes: *const u8, count: usize, flags: c_int) -> isize
        where (fd >= FIRST_FD)
    {
        transmit(fd, slice::from_raw_parts(bytes, count).to_vec())
    }
    fn writev(fd: c_int, parts: *const iovec, count: c_int) -> isize where (fd >= FIRST_FD) {
        let parts = slice::from_raw_parts(parts, count as usize).iter();
        let parts =
            parts.map(|part| slice::from_raw_parts(part.iov_base.cast::<u8>(), part.iov_len));
        transmit(fd, parts.collect::<Vec<_>>().concat())
    }
    fn sendmsg(fd: c_int, message: *const libc::msghdr, flags: c_int) -> isize
        where (fd >= FIRST_FD)
    {
        Ok(writev(fd, (*message).msg_iov, (*message).msg_iovlen as c_int))
    }
    // tokio writes to an `eventfd` in order to wake its thread that polls.
    fn write(fd: c_int, bytes: *const c_void, count: usize) -> isize where (fd >= FIRST_FD) {
        with(|kernel, _| kernel.descriptors.notify(fd));
        preempt_sometimes();
        Ok(count as isize)
    }
}

/// Leaves the simulation, calls `report`, and ends the program. No other thread runs any more.
pub fn halt(status: c_int, report: impl FnOnce()) -> ! {
    CURRENT.set(None);
    report();
    // `std::process::exit` would run destructors, which let other threads continue.
    // SAFETY: the function has no preconditions.
    unsafe { libc::_exit(status) }
}

/// Returns the function of the C library with a name that ends in a null character.
fn real_function(cache: &AtomicPtr<c_void>, name: &str) -> *mut c_void {
    if cache.load(Relaxed).is_null() {
        let name = CStr::from_bytes_with_nul(name.as_bytes()).expect("the name is terminated");
        // SAFETY: the name is a C string.
        cache.store(unsafe { libc::dlsym(libc::RTLD_NEXT, name.as_ptr()) }, Relaxed);
    }
    cache.load(Relaxed)
}

struct ThreadStart {
    thread: ThreadId,
    main: ThreadMain,
    argument: *mut c_void,
}

/// Ends a simulated thread when it is dropped.
struct ThreadExit(Cell<Option<ThreadId>>);

thread_local! {
    static EXIT: ThreadExit = const { ThreadExit(Cell::new(None)) };
}

impl Drop for ThreadExit {
    fn drop(&mut self) {
        let Some(thread) = self.0.get() else { return };
        CURRENT.set(None);
        lock().as_mut().expect("the kernel has booted").scheduler.exit_thread(thread);
        run_next();
    }
}

extern "C" fn run_thread(start: *mut c_void) -> *mut c_void {
    // SAFETY: `pthread_create` has passed this box, and has forgotten it.
    let start = unsafe { Box::from_raw(start.cast::<ThreadStart>()) };
    // Thread-local variables are dropped in the reverse order of their first use. So the
    // destructors of all others still run in the simulation.
    EXIT.with(|exit| exit.0.set(Some(start.thread)));
    wait_for_turn(start.thread);
    CURRENT.set(Some(start.thread));
    (start.main)(start.argument)
}

/// Waits at an address, or wakes up to `value` threads that wait there. See futex(2).
///
/// # Safety
/// For a wait, `word` must be valid, and `time` must be valid or null.
unsafe fn futex(
    word: *const AtomicU32,
    operation: c_int,
    value: u32,
    time: *const timespec,
) -> Result<c_long, Errno> {
    let event = Event::Futex(word.addr());
    let operation = operation & !libc::FUTEX_PRIVATE_FLAG;
    if operation == libc::FUTEX_WAKE {
        let woken = with(|kernel, _| kernel.scheduler.wake(event, value as usize));
        preempt_sometimes();
        return Ok(woken as c_long);
    }
    let is_absolute = operation == libc::FUTEX_WAIT_BITSET;
    assert!(is_absolute || operation == libc::FUTEX_WAIT, "unknown futex operation {operation}");
    // SAFETY: the caller guarantees both pointers.
    let (found, time) = unsafe { ((*word).load(Relaxed), time.as_ref()) };
    if found != value {
        return Err(libc::EAGAIN);
    }
    let is_woken = wait(event, time.map(|time| deadline(*time, is_absolute)));
    if is_woken { Ok(0) } else { Err(libc::ETIMEDOUT) }
}

fn poll(epoll: c_int, count_max: usize, timeout_ms: Option<u64>) -> Vec<epoll_event> {
    let deadline = timeout_ms.map(|timeout_ms| now() + Duration::from_millis(timeout_ms));
    let mut has_time = true;
    loop {
        let ready = with(|kernel, _| kernel.descriptors.poll(epoll, count_max, &kernel.network));
        if !ready.is_empty() || !has_time {
            return ready;
        }
        has_time = wait(Event::Poll(epoll), deadline);
    }
}

fn describes_machine(path: *const c_char) -> bool {
    // SAFETY: the callers get the path from a caller of the C library, so the path is a C string.
    let path = unsafe { CStr::from_ptr(path) }.to_bytes();
    path.starts_with(b"/proc") || path.starts_with(b"/sys")
}

fn transmit(fd: c_int, bytes: Vec<u8>) -> Result<isize, Errno> {
    with(|kernel, _| Ok(kernel.network.write(kernel.descriptors.stream(fd)?, bytes)? as isize))
}

fn open() -> c_int {
    with(|kernel, thread| kernel.descriptors.open(kernel.scheduler.process(thread)))
}

fn preempt_sometimes() {
    if with(|kernel, _| kernel.scheduler.preempts()) {
        yield_now();
    }
    stall_sometimes();
}

fn sleep_until(deadline: Duration) -> Result<c_int, Errno> {
    wait(Event::Never(with(|_, thread| thread)), Some(deadline));
    Ok(0)
}

fn now() -> Duration {
    with(|kernel, _| kernel.scheduler.now())
}

/// Converts a value of the monotonic clock, or a time from now on, to the time since the start.
fn deadline(time: timespec, is_absolute: bool) -> Duration {
    if is_absolute { duration(time).saturating_sub(UPTIME) } else { now() + duration(time) }
}

fn duration(time: timespec) -> Duration {
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

fn from_c(address: sockaddr_in) -> SocketAddrV4 {
    SocketAddrV4::new(u32::from_be(address.sin_addr.s_addr).into(), u16::from_be(address.sin_port))
}

fn to_c(address: SocketAddrV4) -> (sockaddr_in, socklen_t) {
    let converted = sockaddr_in {
        sin_family: libc::AF_INET as _,
        sin_port: address.port().to_be(),
        sin_addr: libc::in_addr { s_addr: address.ip().to_bits().to_be() },
        sin_zero: [0; 8],
    };
    (converted, size_of::<sockaddr_in>() as socklen_t)
}
