//! Builds the contents of one branch or leaf.

use crate::page::{BRANCH, ELEMENT_BYTES, HEADER_BYTES, Header, LEAF};

/// A branch or leaf that is being filled.
#[derive(Debug)]
pub(crate) struct Node {
    is_leaf: bool,
    elements: Vec<Element>,
    /// The keys and values of all elements.
    data: Vec<u8>,
}

#[derive(Debug)]
struct Element {
    key_bytes: usize,
    value_bytes: usize,
    /// In a leaf, the flags of the entry. In a branch, the page number of the child.
    number: u64,
}

impl Node {
    pub(crate) fn new(is_leaf: bool) -> Self {
        Self { is_leaf, elements: Vec::new(), data: Vec::new() }
    }

    pub(crate) fn count(&self) -> usize {
        self.elements.len()
    }

    /// The length of the used part of the page.
    pub(crate) fn size_bytes(&self) -> usize {
        HEADER_BYTES + self.elements.len() * ELEMENT_BYTES + self.data.len()
    }

    pub(crate) fn first_key(&self) -> &[u8] {
        self.elements.first().map_or(&[], |first| &self.data[..first.key_bytes])
    }

    pub(crate) fn add(&mut self, key: &[u8], value: &[u8], number: u64) {
        self.data.extend_from_slice(key);
        self.data.extend_from_slice(value);
        self.elements.push(Element { key_bytes: key.len(), value_bytes: value.len(), number });
    }

    /// Appends all elements of `other`.
    pub(crate) fn append(&mut self, other: Self) {
        self.elements.extend(other.elements);
        self.data.extend(other.data);
    }

    /// The first part of the page: the header and the elements. The second part is the
    /// [`data`](Self::data).
    pub(crate) fn head(&self, id: u64, overflow: u32) -> Vec<u8> {
        let kind = if self.is_leaf { LEAF } else { BRANCH };
        let count = u16::try_from(self.elements.len()).expect("a page has room for fewer elements");
        let mut out = Header { id, kind, count, overflow }.encode().to_vec();
        // Each element stores the offset of its key, relative to the start of the element.
        let mut distance = self.elements.len() * ELEMENT_BYTES;
        for Element { key_bytes, value_bytes, number } in &self.elements {
            let (place, key) = (distance as u32, *key_bytes as u32);
            if self.is_leaf {
                for part in [*number as u32, place, key, *value_bytes as u32] {
                    out.extend_from_slice(&part.to_le_bytes());
                }
            } else {
                out.extend_from_slice(&place.to_le_bytes());
                out.extend_from_slice(&key.to_le_bytes());
                out.extend_from_slice(&number.to_le_bytes());
            }
            distance += key_bytes + value_bytes;
            distance -= ELEMENT_BYTES;
        }
        out
    }

    pub(crate) fn data(&self) -> &[u8] {
        &self.data
    }
}
