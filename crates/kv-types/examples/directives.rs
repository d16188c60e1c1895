//! Prints the directive reference page for `make directives`.

fn main() {
    print!("{}", kv_types::directive::reference());
}
