//! Zone-local reads of cluster clients. The tests run alone, because they label and partition the workers.

mod exclusive;
