//! The name of a member in as little memory as possible: in sixteen bytes if it fits, otherwise in one block of memory.

use std::cmp::Ordering;

use crate::keyspace::compaction::Mover;

/// The longest name that needs no block.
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
        /// A name. Its block has one of the sizes that allocators use, and the length is stored here beside the
        /// pointer.
        #[derive(Clone, Debug)]
        pub(in crate::keyspace) enum Name {
            Inline { len: u8, bytes: [u8; INLINE_MAX] },
            $($block { len: u8, bytes: Box<[u8; $size]> },)*
            Long(Box<Box<[u8]>>),
        }

        impl Name {
            pub(in crate::keyspace) fn new(name: &[u8]) -> Self {
                let len = name.len() as u8;
                match name.len() {
                    ..=INLINE_MAX => Self::Inline { len, bytes: pad(name) },
                    $(..=$size => Self::$block { len, bytes: Box::new(pad(name)) },)*
                    _ => Self::Long(Box::new(name.into())),
                }
            }

            #[inline]
            pub(in crate::keyspace) fn bytes(&self) -> &[u8] {
                match self {
                    Self::Inline { len, bytes } => bytes.get(..usize::from(*len)).unwrap_or_default(),
                    _ => self.block(),
                }
            }

            /// The bytes of a name that has a block. This is apart from [`Name::bytes`], so that loops can inline that.
            #[inline(never)]
            fn block(&self) -> &[u8] {
                match self {
                    Self::Inline { .. } => &[],
                    $(Self::$block { len, bytes } => bytes.get(..usize::from(*len)).unwrap_or_default(),)*
                    Self::Long(bytes) => bytes,
                }
            }

            /// Bytes of the name's block.
            pub(in crate::keyspace) fn heap(&self) -> usize {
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
