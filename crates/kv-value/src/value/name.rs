//! Compact storage for member names. A name is stored inline in 16 bytes if it fits, and on the heap
//! otherwise.

use std::cmp::Ordering;

use super::compaction::Mover;

/// Maximum length of an inline name.
const INLINE_MAX: usize = 14;

fn pad<const N: usize>(name: &[u8]) -> [u8; N] {
    let mut bytes = [0; N];
    if let Some(to) = bytes.get_mut(..name.len()) {
        to.copy_from_slice(name);
    }
    bytes
}

macro_rules! names {
    ($($block:ident $size:literal),*) => {
        /// A member name. Heap blocks match allocator size classes, and the length is stored next to the
        /// pointer.
        #[derive(Clone, Debug)]
        pub enum Name {
            Inline { len: u8, bytes: [u8; INLINE_MAX] },
            $($block { len: u8, bytes: Box<[u8; $size]> },)*
            Long(Box<Box<[u8]>>),
        }

        impl Name {
            pub(crate) fn new(name: &[u8]) -> Self {
                let len = name.len() as u8;
                match name.len() {
                    ..=INLINE_MAX => Self::Inline { len, bytes: pad(name) },
                    $(..=$size => Self::$block { len, bytes: Box::new(pad(name)) },)*
                    _ => Self::Long(Box::new(name.into())),
                }
            }

            #[inline]
            pub(crate) fn bytes(&self) -> &[u8] {
                match self {
                    Self::Inline { len, bytes } => bytes.get(..usize::from(*len)).unwrap_or_default(),
                    _ => self.block(),
                }
            }

            /// Returns the bytes of a heap-allocated name. Kept separate so that [`Name::bytes`] can be
            /// inlined into loops.
            #[inline(never)]
            fn block(&self) -> &[u8] {
                match self {
                    Self::Inline { .. } => &[],
                    $(Self::$block { len, bytes } => bytes.get(..usize::from(*len)).unwrap_or_default(),)*
                    Self::Long(bytes) => bytes,
                }
            }

            /// Size of the name's heap allocation in bytes.
            pub(crate) fn heap(&self) -> usize {
                match self {
                    Self::Inline { .. } => 0,
                    $(Self::$block { .. } => $size,)*
                    Self::Long(bytes) => size_of::<Box<[u8]>>() + bytes.len(),
                }
            }
        }
    };
}

names! {
    Block16 16, Block32 32, Block48 48, Block64 64, Block80 80, Block96 96, Block112 112, Block128 128, Block160 160,
    Block192 192, Block224 224, Block255 255
}

impl Name {
    pub(super) fn compact(&mut self, mover: &mut Mover<'_>) {
        match self {
            Self::Long(bytes) => {
                mover.boxed(bytes);
                mover.slice(bytes);
            }
            _ if mover.takes(self.bytes(), self.heap()) => *self = self.clone(),
            _ => {}
        }
    }
}

impl Ord for Name {
    fn cmp(&self, other: &Self) -> Ordering {
        self.bytes().cmp(other.bytes())
    }
}

impl PartialOrd for Name {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Name {
    fn eq(&self, other: &Self) -> bool {
        self.bytes() == other.bytes()
    }
}

impl Eq for Name {}
