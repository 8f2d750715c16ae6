//! The lock on a component's directory.

use std::fs::{File, TryLockError};
use std::time::Duration;

/// A killed process keeps its locks until the kernel has torn it down, which takes longer the more
/// memory it has. Two seconds are enough for a large one on a busy machine.
const ATTEMPTS_MAX: u32 = 100;
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Locks `file`, and waits for a holder that is exiting. Blocks for two seconds at most.
///
/// # Errors
/// [`TryLockError::WouldBlock`] if the holder keeps the lock.
pub fn lock_soon(file: &File) -> Result<(), TryLockError> {
    for _ in 1..ATTEMPTS_MAX {
        match file.try_lock() {
            Err(TryLockError::WouldBlock) => std::thread::sleep(RETRY_DELAY),
            other => return other,
        }
    }
    file.try_lock()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_holder_that_is_about_to_end_is_waited_for() {
        let path = std::env::temp_dir().join(format!("allot-lock-{}", std::process::id()));
        let [held, wanted] = [(); 2].map(|()| File::create(&path).unwrap());
        held.lock().unwrap();
        let ending = std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(100));
            drop(held);
        });
        lock_soon(&wanted).unwrap();
        ending.join().unwrap();
        std::fs::remove_file(&path).unwrap();
    }
}
