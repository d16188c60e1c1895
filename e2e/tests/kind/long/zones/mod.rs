//! Zone-local reads of cluster clients. The tests run alone, because they label and freeze the workers.

mod exclusive;
