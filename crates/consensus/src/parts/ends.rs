//! Conditional removal at the ends of a queue. `VecDeque` has methods with the same names, but only
//! since Rust 1.93. The engines should also compile with older compilers.

use std::collections::VecDeque;

/// Removes and returns the first element, if `is_next` returns true for it.
pub fn pop_front_if<T>(queue: &mut VecDeque<T>, is_next: impl FnOnce(&T) -> bool) -> Option<T> {
    if queue.front().is_some_and(is_next) { queue.pop_front() } else { None }
}

/// Removes and returns the last element, if `is_next` returns true for it.
pub fn pop_back_if<T>(queue: &mut VecDeque<T>, is_next: impl FnOnce(&T) -> bool) -> Option<T> {
    if queue.back().is_some_and(is_next) { queue.pop_back() } else { None }
}
