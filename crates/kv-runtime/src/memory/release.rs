//! Prepares the container for a lower memory limit. The kubelet does not lower a limit below the container's usage,
//! and counts the page cache as usage, although the kernel could reclaim it.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use rustix::fs::{Advice, fadvise};

/// Levels of subdirectories that contain data files.
const DEPTH: u8 = 2;

/// Returns freed memory to the OS, and drops the files in `dir` from the page cache. The files are handled in the
/// background, unless an earlier call is still doing so.
pub fn release(dir: PathBuf) {
    static IS_RUNNING: AtomicBool = AtomicBool::new(false);
    if IS_RUNNING.swap(true, Ordering::Acquire) {
        return;
    }
    super::give_back();
    let work = move || {
        drop_cached(&dir, DEPTH);
        IS_RUNNING.store(false, Ordering::Release);
    };
    if thread::Builder::new().name("kv-release".into()).spawn(work).is_err() {
        IS_RUNNING.store(false, Ordering::Release);
    }
}

/// Files may be deleted at any time, so errors are ignored. Dirty pages are written, and dropped by the next call.
fn drop_cached(dir: &Path, depth: u8) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        match entry.file_type() {
            Ok(kind) if kind.is_dir() && depth > 0 => drop_cached(&entry.path(), depth - 1),
            Ok(kind) if kind.is_file() => {
                _ = File::open(entry.path()).map(|file| fadvise(file, 0, None, Advice::DontNeed))
            }
            _ => {}
        }
    }
}
