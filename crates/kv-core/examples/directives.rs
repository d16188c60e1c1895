//! Prints the directive reference page for `make directives`.

fn main() {
    print!("{}", kv_core::directive::reference());
}
