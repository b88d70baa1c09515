//! LibTorch's process groups (c10d) for `tch` tensors: Gloo on CPUs and NCCL on GPUs, behind one set of calls.
//!
//! Operations have no useful timeout. Whoever starts the ranks must watch them, and end the process when one is gone. c10d's sockets
//! are neither authenticated nor encrypted.
#![allow(unsafe_code)]

pub mod bytes;
pub mod cublas;
pub mod graph;
pub mod memory;
pub mod operator;

use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::os::fd::IntoRawFd;
use std::ptr::null_mut;
use std::sync::{Mutex, MutexGuard, PoisonError};

use tch::{Device, Tensor};

/// Sends that a group may have under way. One more waits for the oldest.
pub(crate) const SENDS_MAX: usize = 16;

type Handle = *mut c_void;
type TensorPtr = *const c_void;

// See cpp/shim.cpp. None of these lets an exception out.
unsafe extern "C" {
    fn millrace_c10d_error() -> *const c_char;
    fn millrace_store_open(address: *const c_char, port: u16, listener: c_int, out: &mut Handle) -> bool;
    fn millrace_store_close(store: Handle);
    fn millrace_group_open(
        store: Handle,
        name: *const c_char,
        rank: c_int,
        size: c_int,
        gpu: c_int,
        address: *const c_char,
        out: &mut Handle,
    ) -> bool;
    fn millrace_group_close(group: Handle);
    fn millrace_all_reduce(group: Handle, tensor: TensorPtr) -> bool;
    fn millrace_all_reduce_f32(group: Handle, values: *mut f32, count: i64) -> bool;
    fn millrace_all_gather(group: Handle, all: TensorPtr, own: TensorPtr) -> bool;
    fn millrace_reduce_scatter(group: Handle, own: TensorPtr, all: TensorPtr) -> bool;
    fn millrace_send(group: Handle, tensor: TensorPtr, peer: c_int) -> bool;
    fn millrace_finish_sends(group: Handle, left: usize) -> bool;
    fn millrace_recv(group: Handle, tensor: TensorPtr, peer: c_int) -> bool;
}

unsafe extern "C" {
    safe fn _exit(code: c_int) -> !;
}

/// Ends the process without running LibTorch's and CUDA's destructors, which may wait for a collective that never ends.
pub fn exit_now(code: u8) -> ! {
    _exit(code.into())
}

/// An operation failed. Its group cannot be used again.
#[derive(Debug, thiserror::Error)]
#[error("c10d: {0}")]
pub struct Error(String);

/// The key-value store in which the members of groups find each other. One process serves it.
pub struct Store {
    handle: Handle,
    address: SocketAddr,
}

// SAFETY: a TCPStore belongs to no thread.
unsafe impl Send for Store {}

impl Store {
    /// Serves a store on a free port of `ip`.
    ///
    /// # Errors
    /// The address cannot be bound.
    pub fn listen(ip: IpAddr) -> Result<Self, Error> {
        let failed = |error| Error(format!("listening on {ip}: {error}"));
        let listener = TcpListener::bind((ip, 0)).map_err(failed)?;
        Self::open(listener.local_addr().map_err(failed)?, listener.into_raw_fd())
    }

    /// Connects to a store that is being served.
    ///
    /// # Errors
    /// It cannot be reached.
    pub fn connect(address: SocketAddr) -> Result<Self, Error> {
        Self::open(address, -1)
    }

    /// Where it is served.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    fn open(address: SocketAddr, listener: c_int) -> Result<Self, Error> {
        let (ip, mut handle) = (c_text(address.ip().to_string())?, null_mut());
        // SAFETY: the text outlives the call, and the store takes over a socket that nothing else owns.
        checked(unsafe { millrace_store_open(ip.as_ptr(), address.port(), listener, &mut handle) })?;
        Ok(Self { handle, address })
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        // SAFETY: the handle is ours. Groups hold their own references to the store.
        unsafe { millrace_store_close(self.handle) }
    }
}

/// One process's place in a group.
#[derive(Clone, Copy, Debug)]
pub struct Member<'a> {
    /// Distinguishes the groups of one store.
    pub name: &'a str,
    /// Below `size`.
    pub rank: usize,
    /// Members of the group.
    pub size: usize,
    /// Where its tensors are. On a GPU the group uses NCCL, which needs `libmillrace_nccl.so` to be loaded. Otherwise Gloo.
    pub device: Device,
    /// Where Gloo listens. NCCL chooses its own interface, unless this is 127.0.0.1 for the first group of the process.
    pub address: IpAddr,
}

/// A process group. All members must make the same calls in the same order, with contiguous tensors of the same shapes: Gloo aborts
/// the process otherwise. With NCCL, a call returns once the current stream is ordered after the operation.
pub struct Group {
    handle: Mutex<Handle>,
    rank: usize,
    size: usize,
}

// SAFETY: c10d's backends belong to no thread.
unsafe impl Send for Group {}
// SAFETY: every call holds the mutex.
unsafe impl Sync for Group {}

impl Group {
    /// Joins a group. With Gloo this waits for all members.
    ///
    /// # Errors
    /// A member cannot be reached, or the backend is not available.
    pub fn open(store: &Store, member: &Member<'_>) -> Result<Self, Error> {
        let Member { name, rank, size, device, address } = *member;
        let gpu = if let Device::Cuda(ordinal) = device { ordinal as c_int } else { -1 };
        assert!(rank < size && c_int::try_from(size).is_ok(), "rank {rank} of {size}");
        let (name, address, mut handle) = (c_text(name.into())?, c_text(address.to_string())?, null_mut());
        // SAFETY: the store and both texts outlive the call.
        checked(unsafe {
            millrace_group_open(store.handle, name.as_ptr(), rank as c_int, size as c_int, gpu, address.as_ptr(), &mut handle)
        })?;
        Ok(Self { handle: Mutex::new(handle), rank, size })
    }

    /// All members of a Gloo group on loopback, for tests that run ranks as threads.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn local(size: usize) -> Result<Vec<Self>, Error> {
        let server = Store::listen(Ipv4Addr::LOCALHOST.into())?;
        let at = server.address();
        let join =
            |rank| Self::open(&Store::connect(at)?, &Member { name: "local", rank, size, device: Device::Cpu, address: at.ip() });
        std::thread::scope(|scope| {
            let threads: Vec<_> = (0..size).map(|rank| scope.spawn(move || join(rank))).collect();
            threads.into_iter().map(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))).collect()
        })
    }

    /// This member's rank.
    #[must_use]
    pub fn rank(&self) -> usize {
        self.rank
    }

    /// Members of the group.
    #[must_use]
    pub fn size(&self) -> usize {
        self.size
    }

    /// Replaces `tensor` with its sum over all members. All get the same bits.
    ///
    /// # Errors
    /// A member is gone.
    pub fn all_reduce(&self, tensor: &Tensor) -> Result<(), Error> {
        // SAFETY: the handle is open, and the shim takes its own reference to the tensor.
        checked(unsafe { millrace_all_reduce(*self.handle(), pointer(tensor)?) })
    }

    /// [`Self::all_reduce`] for host memory, without a copy.
    ///
    /// # Errors
    /// A member is gone, or the group uses NCCL.
    pub fn all_reduce_f32(&self, values: &mut [f32]) -> Result<(), Error> {
        // SAFETY: the call returns only when Gloo's thread has finished with the slice, or has failed and closed its sockets.
        checked(unsafe { millrace_all_reduce_f32(*self.handle(), values.as_mut_ptr(), values.len() as i64) })
    }

    /// The tensors of all members in rank order, `[size, ..shape]`.
    ///
    /// # Errors
    /// A member is gone.
    pub fn all_gather(&self, own: &Tensor) -> Result<Tensor, Error> {
        let failed = |error: tch::TchError| Error(error.to_string());
        let flat = own.f_view([-1]).map_err(failed)?;
        let all = Tensor::f_empty([(self.size * own.numel()) as i64], (own.kind(), own.device())).map_err(failed)?;
        // SAFETY: as in `all_reduce`.
        checked(unsafe { millrace_all_gather(*self.handle(), pointer(&all)?, pointer(&flat)?) })?;
        all.f_view(&[vec![self.size as i64], own.size()].concat()[..]).map_err(failed)
    }

    /// This member's slice of the sum of all members' tensors, which are `[size, ..shape]`.
    ///
    /// # Errors
    /// A member is gone, or the tensor has another shape.
    pub fn reduce_scatter(&self, all: &Tensor) -> Result<Tensor, Error> {
        let failed = |error: tch::TchError| Error(error.to_string());
        let flat = all.f_view([-1]).map_err(failed)?;
        let own = Tensor::f_empty([(all.numel() / self.size) as i64], (all.kind(), all.device())).map_err(failed)?;
        let shaped = own.f_view(all.size().get(1..).unwrap_or_default()).map_err(failed)?;
        // SAFETY: as in `all_reduce`.
        checked(unsafe { millrace_reduce_scatter(*self.handle(), pointer(&own)?, pointer(&flat)?) })?;
        Ok(shaped)
    }

    /// Starts to send `tensor` and returns, even if `peer` is not receiving yet. Nothing may write to its storage afterwards.
    ///
    /// # Errors
    /// The peer is gone.
    pub fn send(&self, tensor: Tensor, peer: usize) -> Result<(), Error> {
        self.finish_sends(SENDS_MAX - 1)?;
        // SAFETY: the handle is open, and the shim keeps a reference to the tensor until the send has ended.
        checked(unsafe { millrace_send(*self.handle(), pointer(&tensor)?, self.peer(peer)) })
    }

    /// Waits for the oldest sends and frees their tensors, until at most `left` remain.
    ///
    /// # Errors
    /// The peer is gone.
    pub fn finish_sends(&self, left: usize) -> Result<(), Error> {
        // SAFETY: the handle is open.
        checked(unsafe { millrace_finish_sends(*self.handle(), left) })
    }

    /// Fills `tensor` with the next one that `peer` sends.
    ///
    /// # Errors
    /// The peer is gone.
    pub fn recv(&self, tensor: &Tensor, peer: usize) -> Result<(), Error> {
        // SAFETY: as in `all_reduce`.
        checked(unsafe { millrace_recv(*self.handle(), pointer(tensor)?, self.peer(peer)) })
    }

    fn handle(&self) -> MutexGuard<'_, Handle> {
        self.handle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn peer(&self, peer: usize) -> c_int {
        assert!(peer < self.size && peer != self.rank, "rank {} of {} has no peer {peer}", self.rank, self.size);
        peer as c_int
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        // SAFETY: the handle is ours, and no call is under way.
        unsafe { millrace_group_close(*self.handle()) }
    }
}

/// The `at::Tensor *` behind a tensor. Backends treat its storage as one run of bytes.
fn pointer(tensor: &Tensor) -> Result<TensorPtr, Error> {
    match tensor.defined() && tensor.is_contiguous() {
        true => Ok(tensor.as_ptr().cast()),
        false => Err(Error("the tensor is not contiguous".into())),
    }
}

fn c_text(text: String) -> Result<CString, Error> {
    CString::new(text).map_err(|error| Error(error.to_string()))
}

fn checked(succeeded: bool) -> Result<(), Error> {
    if succeeded {
        return Ok(());
    }
    // SAFETY: the text is this thread's, and stays until its next failure.
    let text = unsafe { CStr::from_ptr(millrace_c10d_error()) }.to_string_lossy();
    Err(Error(text.lines().next().unwrap_or_default().to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn on_ranks(size: usize, rank: impl Fn(&Group) + Sync) {
        let groups = Group::local(size).unwrap();
        std::thread::scope(|scope| groups.iter().for_each(|group| drop(scope.spawn(|| rank(group)))));
    }

    fn numbers(tensor: &Tensor) -> Vec<f32> {
        Vec::try_from(tensor.view([-1])).unwrap()
    }

    #[test]
    fn ranks_sum_and_gather() {
        on_ranks(3, |group| {
            let mut own = [group.rank() as f32, 1.0];
            let tensor = Tensor::from_slice(&own);
            let all = group.all_gather(&tensor).unwrap();
            assert_eq!((all.size(), numbers(&all)), (vec![3, 2], vec![0.0, 1.0, 1.0, 1.0, 2.0, 1.0]));
            assert_eq!(numbers(&group.reduce_scatter(&all).unwrap()), own.map(|number| 3.0 * number));
            group.all_reduce(&tensor).unwrap();
            group.all_reduce_f32(&mut own).unwrap();
            assert_eq!((numbers(&tensor), own), (vec![3.0, 3.0], [3.0, 3.0]));
        });
    }

    #[test]
    fn a_send_does_not_wait_for_its_receiver() {
        let groups = Group::local(2).unwrap();
        let large = |value: f32| Tensor::from_slice(&vec![value; 1 << 21]);
        (0..3).for_each(|index| groups[0].send(large(index as f32), 1).unwrap());
        for index in 0..3 {
            let received = large(-1.0);
            groups[1].recv(&received, 0).unwrap();
            assert!(received.equal(&large(index as f32)));
        }
        groups[0].finish_sends(0).unwrap();
    }

    #[test]
    fn a_lost_member_and_bad_arguments_are_errors() {
        let mut groups = Group::local(2).unwrap();
        let transposed = Tensor::from_slice(&[1f32, 2.0, 3.0, 4.0]).view([2, 2]).tr();
        assert!(groups[0].all_reduce(&transposed).unwrap_err().to_string().contains("not contiguous"));
        groups.pop();
        assert!(groups[0].all_reduce_f32(&mut [1.0]).is_err());
        let store = Store::listen(Ipv4Addr::LOCALHOST.into()).unwrap();
        let member = Member { name: "gpu", rank: 0, size: 2, device: Device::Cuda(0), address: Ipv4Addr::UNSPECIFIED.into() };
        assert!(Group::open(&store, &member).err().unwrap().to_string().contains("libmillrace_nccl.so"));
    }
}
