//! Keeps `Server` from growing. A function that receives the whole server can change anything, so new logic
//! belongs on the component that owns the state.

use std::fs;
use std::path::Path;

/// Lower this number when functions move out of `Server`.
const LIMIT: usize = 600;

/// Counts the methods of `Server` and the functions that take `&mut Server`, which include command handlers.
/// Relies on rustfmt's layout.
fn count(source: &str) -> usize {
    let (mut total, mut is_in_impl) = (0, false);
    for line in source.lines().filter(|line| !line.trim_start().starts_with("//")) {
        if line.starts_with("impl") || line == "}" {
            is_in_impl = line.ends_with(" Server {") || line.ends_with("::Server {");
        }
        total += usize::from(line.contains(if is_in_impl { " fn " } else { ": &mut Server" }));
    }
    total
}

fn count_in(path: &Path) -> usize {
    if path.is_dir() {
        fs::read_dir(path).unwrap().map(|entry| count_in(&entry.unwrap().path())).sum()
    } else if path.extension().is_some_and(|extension| extension == "rs") {
        count(&fs::read_to_string(path).unwrap())
    } else {
        0
    }
}

#[test]
fn server_does_not_grow() {
    let example = "impl Server {\n    fn a() {}\n}\nimpl Log {\n    fn b() {}\n}\nfn c(s: &mut Server) {}";
    assert_eq!(count(example), 2);
    let total = count_in(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"));
    assert!(
        total <= LIMIT,
        "{total} functions have access to all of Server (limit: {LIMIT}): move logic to the component that \
         owns its state"
    );
}
