//! The memory allocator, which avoids most waits of the heartbeat thread for other threads.
//!
//! glibc passes small blocks between threads through per-thread caches, which need no lock. Its `realloc`
//! bypasses these caches, and locks the arena of the thread that first allocated the block. That lock has no
//! priority inheritance. If a CPU limit stops its holder, the heartbeat thread can wait for longer than a lease.

use std::alloc::{GlobalAlloc, Layout, System};

/// The size of the largest block in glibc's per-thread caches, in bytes.
const MAX_CACHED_BLOCK_SIZE: usize = 1032;

/// The system's allocator, except that it resizes a small block by copying it.
#[derive(Debug)]
pub struct Allocator;

// SAFETY: every block comes from `System`, and returns to it with its own layout.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller meets the same requirements.
        unsafe { System.alloc(layout) }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller meets the same requirements.
        unsafe { System.alloc_zeroed(layout) }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller meets the same requirements.
        unsafe { System.dealloc(block, layout) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        // SAFETY: the caller guarantees that `block` has `layout`, and that `new_size` is valid for its
        // alignment. The copy stays within both blocks, which are distinct.
        unsafe {
            if layout.size() > MAX_CACHED_BLOCK_SIZE {
                return System.realloc(block, layout, new_size);
            }
            let new_block = System.alloc(Layout::from_size_align_unchecked(new_size, layout.align()));
            if !new_block.is_null() {
                block.copy_to_nonoverlapping(new_block, layout.size().min(new_size));
                System.dealloc(block, layout);
            }
            new_block
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_block_is_copied_and_large_block_is_resized_in_place() {
        for (size, new_size, is_copied) in
            [(10, 11, true), (1032, 9, true), (9, 5000, true), (4000, 3000, false)]
        {
            let layout = |size| Layout::from_size_align(size, 8).unwrap();
            // SAFETY: each block is used within its size, and freed once.
            unsafe {
                let block = Allocator.alloc(layout(size));
                block.write_bytes(7, size);
                let resized = Allocator.realloc(block, layout(size), new_size);
                assert_eq!(resized != block, is_copied, "{size}");
                assert!(
                    std::slice::from_raw_parts(resized, size.min(new_size)).iter().all(|byte| *byte == 7)
                );
                Allocator.dealloc(resized, layout(new_size));
            }
        }
    }
}
