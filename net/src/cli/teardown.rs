//! Lets the other nodes know at once, and for certain, that this node was killed.
//!
//! Linux frees the memory of a dying process before it closes its files, which takes about 70 ms per gigabyte. Until then the other
//! nodes see no exit, and writes wait. So a second process shares the address space, holds no file of the node, and outlives it.
//! It sends the node's exit notice and ends, which frees the memory. The control thread's sockets close before that, but those of an
//! io_uring do not, because its mapping keeps them open. The same holds for any other mapped file, and for a lock on it.
#![expect(unsafe_code, reason = "no safe wrapper starts a process in the same address space")]

use std::ffi::{c_int, c_uint, c_void};
use std::io;
use std::sync::Arc;

use nix::libc;
use quorate_server::node::{ExitNotice, Node};

const STACK_BYTES: usize = 64 << 10;

/// What the second process gets.
struct Watch {
    pid: u32,
    notice: Arc<ExitNotice>,
}

/// Starts that process. The calling thread must last as long as the node, because the new process shares its `errno`.
pub(super) fn start(node: &Node) {
    if let Err(error) = try_start(node) {
        tracing::warn!(%error, "cannot start the teardown process, so a failover after a crash may take longer");
    }
}

fn try_start(node: &Node) -> io::Result<()> {
    // SAFETY: no file has this number, so it only shows whether the call exists.
    if unsafe { libc::syscall(libc::SYS_close_range, c_uint::MAX, c_uint::MAX, 0) } != 0 {
        return Err(io::Error::last_os_error());
    }
    let watch = Box::into_raw(Box::new(Watch { pid: std::process::id(), notice: node.arm_exit_notice()? }));
    // The type gives the alignment of a stack.
    let stack = Vec::leak(vec![0_u128; STACK_BYTES / size_of::<u128>()]).as_mut_ptr_range().end;
    // SAFETY: the stack and `watch` are never freed or used otherwise. While the node runs, `outlive` touches no other memory than
    // those and `errno`.
    if unsafe { libc::clone(outlive, stack.cast(), libc::CLONE_VM | libc::CLONE_FILES, watch.cast()) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

/// Gives up the files of the node, waits for its end, and sends its notice.
extern "C" fn outlive(watch: *mut c_void) -> c_int {
    // SAFETY: `try_start` passes a `Watch` that is never freed or changed.
    let Watch { pid, notice } = unsafe { &*watch.cast::<Watch>() };
    // SAFETY: the flag closes the files only in a new table of this process.
    if unsafe { libc::syscall(libc::SYS_close_range, 0, c_uint::MAX, libc::CLOSE_RANGE_UNSHARE) } != 0 {
        return 1;
    }
    // SAFETY: the name is a C string of less than 16 bytes.
    unsafe { libc::syscall(libc::SYS_prctl, libc::PR_SET_NAME, c"teardown".as_ptr()) };
    // SAFETY: it takes no pointer.
    let Ok(fd @ 0..) = c_int::try_from(unsafe { libc::syscall(libc::SYS_pidfd_open, *pid as usize, 0) }) else {
        return 1;
    };
    let (mut end, none) = (libc::pollfd { fd, events: libc::POLLIN, revents: 0 }, std::ptr::null::<c_void>());
    // SAFETY: it gets one valid entry, and neither a timeout nor a signal mask. The wrapper in libc would use the thread's state.
    let ready_count = unsafe { libc::syscall(libc::SYS_ppoll, &raw mut end, 1_usize, none, none, 0_usize) };
    // Only this proves that every thread has ended. A signal or an error ends the call too.
    if ready_count != 1 || end.revents & libc::POLLIN == 0 {
        return 1;
    }
    notice.send();
    0
}
