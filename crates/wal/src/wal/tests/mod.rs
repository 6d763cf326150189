//! Tests of the whole log, in a real directory and on a disk that loses power.

mod copy_on_write;
mod damage;
mod destruction;
mod full_disk;
mod power_cut;
mod refusal;
mod scrub;
mod slow_disk;
mod space;
mod suite;
mod workload;
