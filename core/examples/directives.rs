//! Prints the page of all directives, for `make directives`.

fn main() {
    print!("{}", kv_core::directive::reference());
}
