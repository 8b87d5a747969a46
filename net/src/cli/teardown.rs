//! Lets the other nodes notice at once that a large node was killed.
//!
//! Linux frees the memory of a dying process before it closes its files, which takes about 70 ms per gigabyte. Until then the other
//! nodes see no exit, and writes wait. So a second process shares the address space, holds no file of the node, and ends just after
//! it. The memory is then freed when that process ends. The control thread's sockets close before that, but those of an io_uring do
//! not, because its mapping keeps them open.
#![expect(unsafe_code, reason = "no safe wrapper starts a process in the same address space")]

use std::ffi::{c_int, c_uint, c_void};

use nix::libc;

/// Freeing less takes under 10 ms, so a smaller node stays one process.
const RESIDENT_BYTES_MIN: u64 = 128 << 20;
const STACK_BYTES: usize = 64 << 10;

/// Starts that process once the node is large.
#[derive(Debug, Default)]
pub(super) struct Teardown {
    has_tried: bool,
}

impl Teardown {
    /// The calling thread must last as long as the node, because the new process shares its `errno`.
    pub(super) fn poll(&mut self) {
        if self.has_tried || quorate_server::node::resident_bytes() < Some(RESIDENT_BYTES_MIN) {
            return;
        }
        self.has_tried = true;
        // The type gives the alignment of a stack.
        let stack = Vec::leak(vec![0_u128; STACK_BYTES / size_of::<u128>()]).as_mut_ptr_range().end;
        let node = std::ptr::without_provenance_mut(std::process::id() as usize);
        // SAFETY: no file has this number, so it only shows whether the call exists.
        let is_supported = unsafe { libc::syscall(libc::SYS_close_range, c_uint::MAX, c_uint::MAX, 0) } == 0;
        // SAFETY: the stack is never freed or used otherwise, and `outlive` touches no other memory than that and `errno`.
        if !is_supported || unsafe { libc::clone(outlive, stack.cast(), libc::CLONE_VM | libc::CLONE_FILES, node) } < 0
        {
            let error = std::io::Error::last_os_error();
            tracing::warn!(%error, "cannot start the teardown process, so a failover after a crash may take longer");
        }
    }
}

/// Gives up the files of the process `node`, and waits for its end.
extern "C" fn outlive(node: *mut c_void) -> c_int {
    // SAFETY: the flag closes the files only in a new table of this process.
    if unsafe { libc::syscall(libc::SYS_close_range, 0, c_uint::MAX, libc::CLOSE_RANGE_UNSHARE) } != 0 {
        return 1;
    }
    // SAFETY: the name is a C string of less than 16 bytes.
    unsafe { libc::syscall(libc::SYS_prctl, libc::PR_SET_NAME, c"teardown".as_ptr()) };
    // SAFETY: it takes no pointer.
    let Ok(fd @ 0..) = c_int::try_from(unsafe { libc::syscall(libc::SYS_pidfd_open, node.addr(), 0) }) else {
        return 1;
    };
    let (mut end, none) = (libc::pollfd { fd, events: libc::POLLIN, revents: 0 }, std::ptr::null::<c_void>());
    // SAFETY: it gets one valid entry, and neither a timeout nor a signal mask. The wrapper in libc would use the thread's state.
    unsafe { libc::syscall(libc::SYS_ppoll, &raw mut end, 1_usize, none, none, 0_usize) };
    0
}
