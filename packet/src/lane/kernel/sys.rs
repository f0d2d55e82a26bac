//! The bpf(2) calls that the aya loader does not provide, and memory that is shared with the eBPF
//! program.

use std::io;
use std::marker::PhantomData;
use std::mem::size_of;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::ptr::NonNull;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::abi::Plain;
use crate::lane::user_space::sys::exclude_from_fork;

// Commands of bpf(2), from <linux/bpf.h>.
const MAP_CREATE: u32 = 0;
const MAP_UPDATE: u32 = 2;
const MAP_DELETE: u32 = 3;
const MAP_NEXT_KEY: u32 = 4;
const MAP_UPDATE_BATCH: u32 = 26;
const PROG_TEST_RUN: u32 = 10;

/// `BPF_MAP_TYPE_ARRAY`.
pub const TYPE_ARRAY: u32 = 2;
/// `BPF_MAP_TYPE_HASH`.
pub const TYPE_HASH: u32 = 1;
/// `BPF_F_NO_PREALLOC`.
pub const FLAG_NO_PREALLOC: u32 = 1;
/// `BPF_F_MMAPABLE`.
pub const FLAG_MMAPABLE: u32 = 1 << 10;

fn bpf_syscall<T>(command: u32, attributes: &mut T) -> io::Result<i32> {
    // SAFETY: `attributes` is a prefix of `union bpf_attr` for this command, and its pointers are
    // valid during the call. The kernel treats the rest of the union as zero.
    let r = unsafe { libc::syscall(libc::SYS_bpf, command, std::ptr::from_mut(attributes), size_of::<T>()) };
    if r < 0 { Err(io::Error::last_os_error()) } else { Ok(r as i32) }
}

fn pointer_as_u64<T>(value: &T) -> u64 {
    std::ptr::from_ref(value) as u64
}

#[repr(C)]
struct MapCreateAttributes {
    map_type: u32,
    key_size: u32,
    value_size: u32,
    max_entries: u32,
    map_flags: u32,
    inner_map_fd: u32,
    numa_node: u32,
    map_name: [u8; 16],
}

/// Creates a map with keys of type `K` and values of type `V`.
///
/// # Errors
/// The bpf(2) call failed.
pub fn create_map<K: Plain, V: Plain>(
    name: &str,
    map_type: u32,
    entries: u32,
    flags: u32,
) -> io::Result<OwnedFd> {
    let mut map_name = [0; 16];
    for (to, from) in map_name[..15].iter_mut().zip(name.bytes()) {
        *to = from;
    }
    let mut attributes = MapCreateAttributes {
        map_type,
        key_size: size_of::<K>() as u32,
        value_size: size_of::<V>() as u32,
        max_entries: entries,
        map_flags: flags,
        inner_map_fd: 0,
        numa_node: 0,
        map_name,
    };
    let fd = bpf_syscall(MAP_CREATE, &mut attributes)?;
    // SAFETY: the kernel has just returned this descriptor, so it has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

#[repr(C)]
struct MapElementAttributes {
    fd: u32,
    _pad: u32,
    key: u64,
    value: u64,
    flags: u64,
}

/// Writes a map entry.
///
/// # Errors
/// The bpf(2) call failed: `E2BIG` if the map is full, or `EEXIST` or `ENOENT` depending on
/// `flags`.
pub fn update_map_entry<K: Plain, V: Plain>(
    map: BorrowedFd<'_>,
    key: &K,
    value: &V,
    flags: u64,
) -> io::Result<()> {
    let mut a = MapElementAttributes {
        fd: raw_fd_u32(map),
        _pad: 0,
        key: pointer_as_u64(key),
        value: pointer_as_u64(value),
        flags,
    };
    bpf_syscall(MAP_UPDATE, &mut a).map(drop)
}

/// Removes a map entry. Returns `false` if it did not exist.
///
/// # Errors
/// The bpf(2) call failed.
pub fn delete_map_entry<K: Plain>(map: BorrowedFd<'_>, key: &K) -> io::Result<bool> {
    let mut a =
        MapElementAttributes { fd: raw_fd_u32(map), _pad: 0, key: pointer_as_u64(key), value: 0, flags: 0 };
    match bpf_syscall(MAP_DELETE, &mut a) {
        Ok(_) => Ok(true),
        Err(e) if e.raw_os_error() == Some(libc::ENOENT) => Ok(false),
        Err(e) => Err(e),
    }
}

/// Returns the key after `key`, or the first key if `key` is `None`. Returns `None` at the end of
/// the map.
///
/// # Errors
/// The bpf(2) call failed.
pub fn next_key<K: Plain>(map: BorrowedFd<'_>, key: Option<&K>) -> io::Result<Option<K>> {
    let mut next = K::zeroed();
    let at = std::ptr::from_mut(&mut next) as u64;
    let mut a = MapElementAttributes {
        fd: raw_fd_u32(map),
        _pad: 0,
        key: key.map_or(0, pointer_as_u64),
        value: at,
        flags: 0,
    };
    match bpf_syscall(MAP_NEXT_KEY, &mut a) {
        Ok(_) => Ok(Some(next)),
        Err(e) if e.raw_os_error() == Some(libc::ENOENT) => Ok(None),
        Err(e) => Err(e),
    }
}

#[repr(C)]
struct MapBatchAttributes {
    in_batch: u64,
    out_batch: u64,
    keys: u64,
    values: u64,
    count: u32,
    map_fd: u32,
    elem_flags: u64,
    flags: u64,
}

/// Writes several map entries with one system call.
///
/// # Errors
/// The bpf(2) call failed. Some of the entries may have been written.
pub fn update_batch<K: Plain, V: Plain>(map: BorrowedFd<'_>, keys: &[K], values: &[V]) -> io::Result<()> {
    let count = keys.len().min(values.len()) as u32;
    if count == 0 {
        return Ok(());
    }
    let mut a = MapBatchAttributes {
        in_batch: 0,
        out_batch: 0,
        keys: keys.as_ptr() as u64,
        values: values.as_ptr() as u64,
        count,
        map_fd: raw_fd_u32(map),
        elem_flags: 0,
        flags: 0,
    };
    bpf_syscall(MAP_UPDATE_BATCH, &mut a).map(drop)
}

#[repr(C)]
struct TestRunAttributes {
    prog_fd: u32,
    retval: u32,
    data_size_in: u32,
    data_size_out: u32,
    data_in: u64,
    data_out: u64,
    repeat: u32,
    duration: u32,
    ctx_size_in: u32,
    ctx_size_out: u32,
    ctx_in: u64,
    ctx_out: u64,
    flags: u32,
    cpu: u32,
    batch_size: u32,
    _pad: u32,
}

/// The result of a test run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TestRunResult {
    /// The program's return value.
    pub action: u32,
    /// The frame after the run.
    pub frame: Vec<u8>,
    /// The mean duration of one run in nanoseconds.
    pub mean_duration_ns: u32,
}

/// Runs a program `repeat` times on `frame` (`BPF_PROG_TEST_RUN`). `context` is the context
/// structure for the program's type.
///
/// # Errors
/// The bpf(2) call failed, with `EINVAL` if the frame is shorter than an Ethernet header.
pub fn test_run(
    program: BorrowedFd<'_>,
    frame: &[u8],
    context: Option<&[u8]>,
    repeat: u32,
    flags: u32,
) -> io::Result<TestRunResult> {
    // Leave space for the headers that the program may add.
    let mut out = vec![0u8; frame.len() + 256];
    let mut a = TestRunAttributes {
        prog_fd: raw_fd_u32(program),
        retval: 0,
        data_size_in: frame.len() as u32,
        data_size_out: out.len() as u32,
        data_in: frame.as_ptr() as u64,
        data_out: out.as_mut_ptr() as u64,
        repeat,
        duration: 0,
        ctx_size_in: context.map_or(0, |c| c.len() as u32),
        ctx_size_out: 0,
        ctx_in: context.map_or(0, |c| c.as_ptr() as u64),
        ctx_out: 0,
        flags,
        cpu: 0,
        batch_size: 0,
        _pad: 0,
    };
    bpf_syscall(PROG_TEST_RUN, &mut a)?;
    out.truncate(a.data_size_out as usize);
    Ok(TestRunResult { action: a.retval, frame: out, mean_duration_ns: a.duration })
}

fn raw_fd_u32(fd: BorrowedFd<'_>) -> u32 {
    fd.as_raw_fd() as u32
}

/// A BPF array that is mapped into this process. It is accessed in atomic 64-bit words, so a single
/// word is never torn, but a whole entry is not read or written atomically.
#[derive(Debug)]
pub struct MappedArray<T> {
    base: NonNull<AtomicU64>,
    mapping: Arc<Mapping>,
    entry_count: u32,
    /// The distance between two entries, in words.
    stride: usize,
    entry_type: PhantomData<fn() -> T>,
}

/// A memory mapping, which is removed when the last array that uses it is dropped.
#[derive(Debug)]
struct Mapping {
    address: usize,
    len: usize,
}

// SAFETY: all access goes through atomic words or raw pointers. Code that uses a raw pointer is
// responsible for the safety of that access.
unsafe impl<T> Send for MappedArray<T> {}
// SAFETY: as above.
unsafe impl<T> Sync for MappedArray<T> {}

impl<T: Plain> MappedArray<T> {
    const WORDS_PER_ENTRY: usize = {
        assert!(
            size_of::<T>().is_multiple_of(8),
            "the entry size of a memory-mapped BPF array must be a multiple of 8 bytes"
        );
        size_of::<T>() / 8
    };

    /// Maps the array `map`, which has `entries` entries and was created with `BPF_F_MMAPABLE`.
    ///
    /// # Errors
    /// mmap(2) failed.
    pub fn new(map: BorrowedFd<'_>, entries: u32) -> io::Result<MappedArray<T>> {
        MappedArray::at_offset(map, 0, entries)
    }

    /// Maps `entries` entries starting at byte offset `at` of the array. The offset must be a
    /// multiple of 8. It need not be aligned to a page, which has up to 64 KiB on arm64.
    ///
    /// # Errors
    /// mmap(2) failed.
    pub fn at_offset(map: BorrowedFd<'_>, at: usize, entries: u32) -> io::Result<MappedArray<T>> {
        MappedArray::with_stride(map, at, size_of::<T>(), entries)
    }

    /// Like [`at_offset`](Self::at_offset), but the entries are `stride` bytes apart. `stride` must
    /// be a multiple of 8 and at least the size of an entry.
    ///
    /// # Errors
    /// mmap(2) failed.
    pub fn with_stride(
        map: BorrowedFd<'_>,
        at: usize,
        stride: usize,
        entries: u32,
    ) -> io::Result<MappedArray<T>> {
        // SAFETY: the call has no preconditions.
        let page_size = unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as usize;
        let leading_bytes = at % page_size;
        let len = leading_bytes + stride * entries as usize;
        // SAFETY: the kernel chooses the address of the new mapping, so it does not overlap
        // existing memory.
        let p = unsafe {
            libc::mmap(
                std::ptr::null_mut(),
                len,
                libc::PROT_READ | libc::PROT_WRITE,
                libc::MAP_SHARED,
                map.as_raw_fd(),
                (at - leading_bytes) as libc::off_t,
            )
        };
        if p == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        let start =
            NonNull::new(p.cast::<u8>()).ok_or_else(|| io::Error::other("mmap returned address 0"))?;
        exclude_from_fork(start.cast(), len);
        // SAFETY: the mapping is at least `leading_bytes` long.
        let base = unsafe { start.add(leading_bytes) }.cast();
        Ok(MappedArray {
            base,
            mapping: Arc::new(Mapping { address: p.expose_provenance(), len }),
            entry_count: entries,
            stride: stride / 8,
            entry_type: PhantomData,
        })
    }

    /// Returns an array of `entries` entries that starts `at` bytes after this array's first entry.
    /// It shares this array's mapping.
    ///
    /// # Panics
    /// `at` is not a multiple of 8, or the new array does not fit into the mapping.
    pub fn view<U: Plain>(&self, at: usize, entries: u32) -> MappedArray<U> {
        let end = self.base.as_ptr().addr() + at + entries as usize * size_of::<U>();
        assert!(
            at.is_multiple_of(8) && end <= self.mapping.address + self.mapping.len,
            "a view must be aligned and lie within its mapping"
        );
        MappedArray {
            // SAFETY: the assertion checked that the pointer stays inside the mapping.
            base: unsafe { self.base.byte_add(at) },
            mapping: Arc::clone(&self.mapping),
            entry_count: entries,
            stride: MappedArray::<U>::WORDS_PER_ENTRY,
            entry_type: PhantomData,
        }
    }

    /// Returns the number of entries.
    pub fn len(&self) -> u32 {
        self.entry_count
    }

    /// Returns whether the array is empty, which a mapped array never is.
    pub fn is_empty(&self) -> bool {
        self.entry_count == 0
    }

    /// Returns a raw pointer to the first entry. It is valid as long as `self` exists.
    pub fn as_ptr(&self) -> *mut T {
        self.base.as_ptr().cast()
    }

    /// Returns the words of the entry at `index`, or `None` if the index is out of range.
    pub fn entry_words(&self, index: u32) -> Option<&[AtomicU64]> {
        if index >= self.entry_count {
            return None;
        }
        // SAFETY: `index` is inside the mapping, which is word-aligned and lives as long as `self`.
        // Its words are written only by atomic stores or by the eBPF program's aligned stores.
        Some(unsafe {
            std::slice::from_raw_parts(
                self.base.as_ptr().add(index as usize * self.stride),
                Self::WORDS_PER_ENTRY,
            )
        })
    }

    /// Reads the entry at `index` word by word. Returns `None` if the index is out of range.
    pub fn read(&self, index: u32) -> Option<T> {
        let words = self.entry_words(index)?;
        let mut value = T::zeroed();
        let to = std::ptr::from_mut(&mut value).cast::<u64>();
        for (i, word) in words.iter().enumerate() {
            // SAFETY: `value` is `WORDS_PER_ENTRY` words long, and the write does not assume any
            // alignment.
            unsafe { to.add(i).write_unaligned(word.load(Ordering::Relaxed)) };
        }
        Some(value)
    }

    /// Writes the changed words of the entry at `index`. Returns `false` if the index is out of
    /// range.
    pub fn write(&self, index: u32, value: &T) -> bool {
        let Some(words) = self.entry_words(index) else { return false };
        let from = std::ptr::from_ref(value).cast::<u64>();
        for (i, word) in words.iter().enumerate() {
            // SAFETY: as in `read`.
            let new = unsafe { from.add(i).read_unaligned() };
            if word.load(Ordering::Relaxed) != new {
                word.store(new, Ordering::Release);
            }
        }
        true
    }

    /// Returns the word that contains byte offset `at` of the entry at `index`.
    pub fn word_at(&self, index: u32, at: usize) -> Option<&AtomicU64> {
        self.entry_words(index)?.get(at / 8)
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: this is exactly the range that `with_stride` mapped.
        unsafe { libc::munmap(std::ptr::with_exposed_provenance_mut(self.address), self.len) };
    }
}

/// Inserts a map into a map of maps. This call also waits for an RCU grace period, because the
/// kernel first lets running eBPF programs finish (`maybe_wait_bpf_programs`).
pub(crate) fn insert_inner_map(outer: &OwnedFd, at: u32, map: &OwnedFd) -> io::Result<()> {
    let fd: RawFd = map.as_raw_fd();
    update_map_entry(outer.as_fd(), &at, &fd, 0)
}

/// Inserts `maps` into a map of maps, starting at entry `at`. Recent kernels wait for only one RCU
/// grace period.
pub(crate) fn insert_inner_maps(outer: &OwnedFd, at: u32, maps: &[impl AsFd]) -> io::Result<()> {
    let entries: Vec<u32> = (at..).take(maps.len()).collect();
    let values: Vec<RawFd> = maps.iter().map(|map| map.as_fd().as_raw_fd()).collect();
    match update_batch(outer.as_fd(), &entries, &values) {
        Err(e) if is_batch_unsupported(&e) => {
            entries.iter().zip(&values).try_for_each(|(at, fd)| update_map_entry(outer.as_fd(), at, fd, 0))
        }
        done => done,
    }
}

/// Returns whether an error means that the kernel has no batch operations for this map type.
/// `ENOTSUPP` is a kernel-internal error number that libc does not define.
fn is_batch_unsupported(e: &io::Error) -> bool {
    const ENOTSUPP: i32 = 524;
    matches!(e.raw_os_error(), Some(ENOTSUPP | libc::EOPNOTSUPP | libc::EINVAL))
}

#[cfg(test)]
mod tests {
    use nix::sys::memfd::{MFdFlags, memfd_create};

    use super::*;

    /// With 16 KiB or 64 KiB pages, the parts of a BPF map start inside a page.
    #[test]
    fn array_is_mapped_at_an_offset_inside_a_page() {
        let file = std::fs::File::from(memfd_create(c"array", MFdFlags::MFD_CLOEXEC).unwrap());
        file.set_len(1 << 18).unwrap();
        let whole = MappedArray::<u64>::new(file.as_fd(), 1 << 15).unwrap();
        let (first, entries) = (8200, 10_000);
        let part = MappedArray::<u64>::at_offset(file.as_fd(), first as usize * 8, entries).unwrap();
        assert!(part.write(0, &1) && part.write(entries - 1, &2) && !part.write(entries, &3));
        drop(part);
        assert_eq!([first, first + entries - 1].map(|at| whole.read(at)), [Some(1), Some(2)]);
    }
}
