"""Tests the API check against changes to a small library."""

import subprocess
import tempfile
import unittest
from pathlib import Path

from check import breaks, newly_exhaustive, record
from items import Items
from rustdoc import document

POINT = "#[derive(Clone)] pub struct Point { pub x: u8, pub y: u8 } impl Point { pub fn new() -> Self { loop {} } }"
LIBRARY = POINT + """
pub enum Color { Red }
pub struct Handle(u8);
pub trait Draw { fn draw(&self); }
pub fn shift(point: Point, by: u8) -> Option<Point> { None }
pub fn clear() {}
mod private { pub struct Guard { pub held: u8 } pub struct Unused; }
pub fn lock() -> private::Guard { loop {} }
"""


def items(source: str, other: str = "") -> Items:
    """The items of the crate `lib`, and of the crate `other` that it can use."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "lib.rs").write_text(source)
        crates, arguments = [], [f"{folder}/lib.rs", "--edition=2024"]
        if other:
            Path(folder, "other.rs").write_text(other)
            subprocess.run(["rustc", "--crate-type=lib", "--emit=metadata", f"--out-dir={folder}", f"{folder}/other.rs"], check=True)
            crates.append(document("other", [f"{folder}/other.rs"], {}))
            arguments.append(f"--extern=other={folder}/libother.rmeta")
        return Items([*crates, document("lib", arguments, {})])


class Changes(unittest.TestCase):
    released = record(items(LIBRARY))

    def after(self, changes: dict[str, str], other: str = "") -> list[str]:
        source = LIBRARY
        for old, new in changes.items():
            self.assertIn(old, source)
            source = source.replace(old, new)
        return list(breaks(self.released, items(source, other)))

    def test_each_breaking_change_is_named(self) -> None:
        changes = {
            "pub fn clear() {}": "",
            "by: u8": "by: u16",
            "pub held": "held",
            ", pub y: u8": "",
            "#[derive(Clone)]": "",
            "Red": "Red, Green",
            "Handle(u8)": "Handle(std::cell::Cell<u8>)",
            "fn draw(&self);": "fn draw(&self); fn erase(&self);",
            "new() -> Self": "new() -> Option<Self>",
        }
        expected = [
            "lib::clear is gone",
            "lib::_::Guard no longer has `field held: u8`",
            "lib::shift no longer has `fn (lib::Point, u8) -> Option<lib::Point>`",
            "lib::Point no longer has `field y: u8`",
            "lib::Point no longer has `exhaustive: 2 fields`",
            "lib::Point no longer has `impl Clone`",
            "lib::Color no longer has `exhaustive: 1 variants`",
            "lib::Handle no longer has `impl Sync`",
            "lib::Handle no longer has `impl RefUnwindSafe`",
            "lib::Draw no longer has `requires only: draw`",
            "lib::Point no longer has `fn new() -> lib::Point`",
        ]
        self.assertCountEqual(self.after(changes), expected)

    def test_a_struct_that_others_construct_gets_no_field(self) -> None:
        self.assertEqual(self.after({"pub y: u8": "pub y: u8, z: u8"}), ["lib::Point no longer has `exhaustive: 2 fields`"])

    def test_additions_pass(self) -> None:
        changes = {
            "pub fn clear() {}": "pub const fn clear() {} pub fn fill() {} pub use private::Guard;",
            "pub struct Unused;": "",
            "Handle(u8)": "Handle(u8, u8)",
            "fn draw(&self);": "fn draw(&self); fn erase(&self) {}",
            "by: u8": "distance: u8",
        }
        self.assertEqual(self.after(changes), [])

    def test_a_move_passes_if_the_old_path_stays(self) -> None:
        self.assertEqual(self.after({POINT: f"mod inner {{ {POINT} }} pub use inner::*;"}), [])
        self.assertEqual(self.after({POINT: POINT.replace("Point", "Dot") + " pub type Point = Dot;"}), [])
        self.assertEqual(self.after({POINT: "pub use other::Point;"}, f"mod inner {{ {POINT} }} pub use inner::Point;"), [])

    def test_a_type_in_another_crate_is_still_checked(self) -> None:
        found = self.after({POINT: "pub use other::Point;"}, POINT.replace("x: u8", "x: i8"))
        self.assertEqual(found, ["lib::Point no longer has `field x: u8`"])

    def test_a_type_from_an_internal_crate_has_the_same_record(self) -> None:
        conversion = " impl From<Point> for Color { fn from(_: Point) -> Self { Self::Red } }"
        conversion += " impl Draw for Point { fn draw(&self) {} }"
        moved = items(LIBRARY.replace(POINT, "pub use other::Point;") + conversion, other="#![doc(hidden)] " + POINT)
        self.assertEqual(record(moved), record(items(LIBRARY + conversion)))

    def test_a_hidden_member_still_breaks_an_exhaustive_type(self) -> None:
        found = self.after({"Red": "Red, #[doc(hidden)] Green", "pub y: u8": "pub y: u8, #[doc(hidden)] pub z: u8"})
        self.assertEqual(found, ["lib::Color no longer has `exhaustive: 1 variants`", "lib::Point no longer has `exhaustive: 2 fields`"])

    def test_new_exhaustive_types_are_rejected(self) -> None:
        added = "pub enum Shape { Dot } pub struct Size(pub u8); pub use private::Guard;"
        added += "#[doc(hidden)] pub mod internal { pub struct Leaked { pub x: u8 } } pub use internal::Leaked;"
        self.assertEqual(newly_exhaustive(self.released, items(LIBRARY + added)), ["lib::Guard", "lib::Leaked", "lib::Shape", "lib::Size"])

    def test_extensible_and_moved_types_are_accepted(self) -> None:
        source = LIBRARY.replace(POINT, f"pub mod compat {{ {POINT} }} pub use compat::Point;")
        source += "#[non_exhaustive] pub enum Shape { Dot } #[non_exhaustive] pub struct Size(pub u8); pub struct Id(pub u8, u8);"
        self.assertEqual(newly_exhaustive(self.released, items(source)), [])

    def test_hidden_items_are_not_api(self) -> None:
        added = "#[doc(hidden)] pub enum Shape { Dot } #[doc(hidden)] pub mod internal { pub struct Size(pub u8); }"
        added += "#[doc(hidden)] pub use private::Unused;"
        found = items(LIBRARY + added, other="#![doc(hidden)] pub enum Mode { On }")
        self.assertEqual(newly_exhaustive(self.released, found), [])
        self.assertEqual(record(found), self.released)
