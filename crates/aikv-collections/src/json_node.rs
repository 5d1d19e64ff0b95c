//! The 8-byte node of a JSON document. Small values are stored in the node itself; any other value is one
//! allocation that the node owns. Each object also stores a value of the caller-defined type `K`, which holds
//! the names of the object's members.
//!
//! The top byte is a tag. The other 56 bits hold a small integer, a short string, a decimal number (a 48-bit
//! integer and a power of ten) or the address of the allocation.
//!
//! A long array of floats is *packed*: its elements have no nodes. [`Elements`] reads both kinds of array.

use crate::defrag::defrag_box;
use crate::dict::DictElement;
use crate::element::SetMember;
use crate::packed_floats::PackedFloats;
use crate::size_class;
use crate::thin_vec::ThinVec;
use aikv_sys::defrag::Defragger;
use std::borrow::Cow;
use std::fmt;
use std::marker::PhantomData;
use std::mem::ManuallyDrop;
use std::ops::{Deref, DerefMut};
use std::ptr::{NonNull, without_provenance_mut};
use std::sync::Arc;

/// A JSON value in 8 bytes: either an inline value or a tagged owning pointer.
#[repr(transparent)]
pub struct JsonNode<K> {
    word: *mut u8,
    owned: PhantomData<(K, Box<u8>)>,
}

/// The elements of a JSON array.
pub type ArrayElements<K> = ThinVec<(), JsonNode<K>>;
/// The members of a JSON object. The vector holds the values, and `K` holds the member names.
pub type ObjectMembers<K> = ThinVec<K, JsonNode<K>>;

/// A borrowed, decoded view of a [`JsonNode`].
pub enum JsonNodeView<'a, K> {
    /// JSON's `null`.
    Null,
    /// `true` or `false`.
    Bool(bool),
    /// A number that is stored as a signed integer.
    Int(i64),
    /// An integer above `i64::MAX`.
    UInt(u64),
    /// A finite number written with a fraction or an exponent.
    Float(f64),
    /// A string, without quotes or escapes.
    Text(&'a [u8]),
    /// The elements of an array.
    Array(Elements<'a, K>),
    /// The names and values of an object.
    JsonObjectView(JsonObjectView<'a, K>),
}

/// A borrowed view of a JSON array.
pub enum Elements<'a, K> {
    /// An array with a node for each element.
    Nodes(&'a [JsonNode<K>]),
    /// An array of floats.
    Packed(&'a PackedFloats),
}

impl<K> Clone for Elements<'_, K> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<K> Copy for Elements<'_, K> {}

impl<'a, K: Clone> Elements<'a, K> {
    /// Returns the number of elements.
    #[inline]
    pub fn len(self) -> usize {
        match self {
            Elements::Nodes(nodes) => nodes.len(),
            Elements::Packed(floats) => floats.count(),
        }
    }

    /// Returns true for `[]`.
    pub fn is_empty(self) -> bool {
        self.len() == 0
    }

    /// Returns `None` if `at` is out of range. Only the element of a packed array is owned.
    #[inline]
    pub fn get(self, at: usize) -> Option<Cow<'a, JsonNode<K>>> {
        (at < self.len()).then(|| self.element(at))
    }

    /// Iterates over the elements, as [`Elements::get`] returns them.
    #[inline]
    pub fn iter(self) -> impl ExactSizeIterator<Item = Cow<'a, JsonNode<K>>> {
        (0..self.len()).map(move |at| self.element(at))
    }

    #[inline]
    fn element(self, at: usize) -> Cow<'a, JsonNode<K>> {
        match self {
            Elements::Nodes(nodes) => Cow::Borrowed(&nodes[at]),
            // For a temporary node, an allocation is cheaper than the search for a decimal form.
            Elements::Packed(floats) => Cow::Owned(JsonNode::boxed(WIDE_FLOAT, floats.get(at).to_bits())),
        }
    }
}

/// A borrowed view of a JSON object.
pub struct JsonObjectView<'a, K> {
    /// The member names that belong to `values`.
    pub extra: &'a K,
    /// The member values, in the order of their names.
    pub values: &'a [JsonNode<K>],
}

impl<K> Clone for JsonObjectView<'_, K> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<K> Copy for JsonObjectView<'_, K> {}

// SAFETY: a node owns its block, like a box.
unsafe impl<K: Send> Send for JsonNode<K> {}
// SAFETY: `&JsonNode` only exposes shared references.
unsafe impl<K: Sync> Sync for JsonNode<K> {}

const TAG_SHIFT: u32 = 56;
const ADDRESS_MASK: usize = (1 << TAG_SHIFT) - 1;
const _: () = assert!(
    cfg!(target_endian = "little") && size_of::<usize>() == 8,
    "inline strings require a 64-bit little-endian target"
);

const NULL: usize = 0;
const FALSE: usize = 1;
const TRUE: usize = 2;
/// A signed 56-bit integer.
const INT: usize = 3;
/// A decimal number: a signed 48-bit integer divided by a power of ten. The low 8 bits hold the exponent.
const DECIMAL: usize = 4;
const WIDE_INT: usize = 5;
const WIDE_UINT: usize = 6;
const WIDE_FLOAT: usize = 7;
const TEXT: usize = 8;
const ARRAY: usize = 9;
const OBJECT: usize = 10;
/// A boxed [`PackedFloats`].
const PACKED: usize = 11;
/// The tag of an inline string is this value plus the string's length.
const INLINE_TEXT: usize = 16;
/// Maximum length of an inline string.
const MAX_INLINE_TEXT: usize = 7;
/// The minimum length of an array that [`JsonNode::floats`] packs.
pub const MIN_PACKED_LEN: usize = 32;

/// The powers of ten by which a decimal's 48-bit integer is divided. The integer and the power are both exact
/// as doubles, so the quotient is the double closest to the decimal. Parsing the decimal as text would give
/// the same double.
const POWERS: [f64; 10] = [1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9];

/// Encodes `value` as an integer and a power of ten. Returns `None` if no such pair is exact. Only the
/// highest power that fits is tried, because a pair with a lower power would stay exact with trailing zeros.
#[inline]
fn encode_decimal(value: f64) -> Option<usize> {
    const MAX: f64 = (1u64 << 47) as f64;
    let power = POWERS.iter().rposition(|factor| value.abs() * factor + 0.5 < MAX)?;
    let digits = (value * POWERS[power] + 0.5f64.copysign(value)) as i64;
    let is_exact = (digits as f64 / POWERS[power]).to_bits() == value.to_bits();
    is_exact.then_some(((digits as usize) << 8 | power) & ADDRESS_MASK)
}

impl<K> JsonNode<K> {
    /// JSON's `null`.
    pub const NULL: JsonNode<K> =
        JsonNode { word: without_provenance_mut(NULL << TAG_SHIFT), owned: PhantomData };

    fn inline(tag: usize, bits: usize) -> Self {
        JsonNode { word: without_provenance_mut(tag << TAG_SHIFT | bits & ADDRESS_MASK), owned: PhantomData }
    }

    fn from_block(tag: usize, block: NonNull<u8>) -> Self {
        let word = block.as_ptr().map_addr(|address| {
            assert!(address <= ADDRESS_MASK, "address must fit in 56 bits");
            address | tag << TAG_SHIFT
        });
        JsonNode { word, owned: PhantomData }
    }

    fn boxed(tag: usize, bits: u64) -> Self {
        JsonNode::from_block(tag, NonNull::from(Box::leak(Box::new(bits))).cast())
    }

    /// Creates `true` or `false` without allocating.
    pub fn bool(value: bool) -> Self {
        JsonNode::inline(if value { TRUE } else { FALSE }, 0)
    }

    /// Creates an integer. Allocates only if the value needs more than 56 bits.
    pub fn int(value: i64) -> Self {
        let fits = value << 8 >> 8 == value;
        if fits { JsonNode::inline(INT, value as usize) } else { JsonNode::boxed(WIDE_INT, value as u64) }
    }

    /// Creates a node for an unsigned integer, stored as a signed one if it fits.
    pub fn uint(value: u64) -> Self {
        i64::try_from(value).map_or_else(|_| JsonNode::boxed(WIDE_UINT, value), JsonNode::int)
    }

    /// Creates a node for a finite floating-point number. The node remains a float even if the value is
    /// integral.
    pub fn float(value: f64) -> Self {
        match encode_decimal(value) {
            Some(bits) => JsonNode::inline(DECIMAL, bits),
            None => JsonNode::boxed(WIDE_FLOAT, value.to_bits()),
        }
    }

    /// Creates a string. A short string is stored in the node itself.
    pub fn text(text: &[u8]) -> Self {
        if text.len() > MAX_INLINE_TEXT {
            return JsonNode::from_block(TEXT, SetMember::new(text).into_ptr());
        }
        let mut bytes = [0; 8];
        bytes[..text.len()].copy_from_slice(text);
        JsonNode::inline(INLINE_TEXT + text.len(), usize::from_le_bytes(bytes))
    }

    /// Creates an array that takes over the allocation of `elements`.
    pub fn array(elements: ArrayElements<K>) -> Self {
        JsonNode::from_block(ARRAY, elements.into_ptr())
    }

    /// Creates an array of finite floats, which is packed if it is long.
    pub fn floats(values: &[f64]) -> Self {
        if values.len() >= MIN_PACKED_LEN {
            return JsonNode::packed(PackedFloats::new(values));
        }
        JsonNode::collect_array(values.iter().copied().map(JsonNode::float))
    }

    fn packed(floats: PackedFloats) -> Self {
        JsonNode::from_block(PACKED, NonNull::from(Box::leak(Box::new(floats))).cast())
    }

    fn collect_array(nodes: impl ExactSizeIterator<Item = Self>) -> Self {
        let mut elements = ThinVec::with_capacity((), nodes.len());
        for node in nodes {
            elements.push(node);
        }
        JsonNode::array(elements)
    }

    /// Creates an object that takes over the allocation of `members`.
    pub fn object(members: ObjectMembers<K>) -> Self {
        JsonNode::from_block(OBJECT, members.into_ptr())
    }

    #[inline]
    fn tag(&self) -> usize {
        self.word.addr() >> TAG_SHIFT
    }

    /// Returns the address of the allocation. The node must own one.
    #[inline]
    fn block(&self) -> NonNull<u8> {
        let block = self.word.map_addr(|address| address & ADDRESS_MASK);
        NonNull::new(block).expect("owning node must have a non-null pointer")
    }

    /// Decodes the node for pattern matching.
    #[inline]
    pub fn view(&self) -> JsonNodeView<'_, K> {
        let bits = self.word.addr();
        // SAFETY: the tag identifies what the node owns, and that stays alive and unchanged while the node is
        // borrowed. `ManuallyDrop` keeps the temporary handles from freeing it.
        unsafe {
            match self.tag() {
                NULL => JsonNodeView::Null,
                FALSE => JsonNodeView::Bool(false),
                TRUE => JsonNodeView::Bool(true),
                INT => JsonNodeView::Int((bits << 8) as i64 >> 8),
                DECIMAL => JsonNodeView::Float(((bits << 8) as i64 >> 16) as f64 / POWERS[bits & 0xff]),
                WIDE_INT => JsonNodeView::Int(self.block().cast::<i64>().read()),
                WIDE_UINT => JsonNodeView::UInt(self.block().cast::<u64>().read()),
                WIDE_FLOAT => JsonNodeView::Float(self.block().cast::<f64>().read()),
                TEXT => {
                    let member = ManuallyDrop::new(SetMember::from_ptr(self.block()));
                    JsonNodeView::Text(&*std::ptr::from_ref(member.bytes()))
                }
                ARRAY => {
                    let elements = ManuallyDrop::new(ArrayElements::<K>::from_ptr(self.block()));
                    JsonNodeView::Array(Elements::Nodes(&*std::ptr::from_ref::<[JsonNode<K>]>(&elements)))
                }
                PACKED => JsonNodeView::Array(Elements::Packed(self.block().cast().as_ref())),
                OBJECT => {
                    let members = ManuallyDrop::new(ObjectMembers::<K>::from_ptr(self.block()));
                    JsonNodeView::JsonObjectView(JsonObjectView {
                        extra: &*std::ptr::from_ref(members.extra()),
                        values: &*std::ptr::from_ref::<[JsonNode<K>]>(&members),
                    })
                }
                short => {
                    let bytes = std::ptr::from_ref(&self.word).cast::<u8>();
                    JsonNodeView::Text(std::slice::from_raw_parts(bytes, short - INLINE_TEXT))
                }
            }
        }
    }

    /// Returns the number of elements or members, which is 0 for a scalar.
    #[inline]
    pub fn count(&self) -> usize {
        match self.view() {
            JsonNodeView::Array(Elements::Packed(floats)) => floats.count(),
            _ => self.children().len(),
        }
    }

    /// Returns the nodes that this node owns: the elements of an array or the values of an object. A packed
    /// array has none.
    #[inline]
    pub fn children(&self) -> &[JsonNode<K>] {
        // SAFETY: as in `view`, which is not called, because it would decode a scalar.
        unsafe {
            match self.tag() {
                ARRAY => {
                    let elements = ManuallyDrop::new(ArrayElements::<K>::from_ptr(self.block()));
                    &*std::ptr::from_ref::<[JsonNode<K>]>(&elements)
                }
                OBJECT => {
                    let members = ManuallyDrop::new(ObjectMembers::<K>::from_ptr(self.block()));
                    &*std::ptr::from_ref::<[JsonNode<K>]>(&members)
                }
                _ => &[],
            }
        }
    }

    /// Mutable version of [`JsonNode::children`].
    pub fn children_mut(&mut self) -> &mut [JsonNode<K>] {
        // SAFETY: as in `view`, and the node is mutably borrowed.
        unsafe {
            match self.tag() {
                ARRAY => {
                    let mut elements = ManuallyDrop::new(ArrayElements::<K>::from_ptr(self.block()));
                    &mut *std::ptr::from_mut::<[JsonNode<K>]>(&mut elements)
                }
                OBJECT => {
                    let mut members = ManuallyDrop::new(ObjectMembers::<K>::from_ptr(self.block()));
                    &mut *std::ptr::from_mut::<[JsonNode<K>]>(&mut members)
                }
                _ => &mut [],
            }
        }
    }

    /// Returns `None` if this is not an array or `at` is out of range. Otherwise, unpacks the array.
    pub fn element_mut(&mut self, at: usize) -> Option<&mut JsonNode<K>> {
        if at >= self.count() {
            return None;
        }
        self.elements_mut()?;
        self.children_mut().get_mut(at)
    }

    /// Unpacks an array, and returns a guard for adding and removing elements. Returns `None` for other
    /// values.
    pub fn elements_mut(&mut self) -> Option<NodeMut<'_, K, ()>> {
        if let JsonNodeView::Array(Elements::Packed(floats)) = self.view() {
            *self = JsonNode::collect_array(floats.iter().map(JsonNode::float));
        }
        (self.tag() == ARRAY).then(|| self.borrow_vec())
    }

    /// Returns a guard for adding and removing members, or `None` if this is not an object.
    pub fn members_mut(&mut self) -> Option<NodeMut<'_, K, K>> {
        (self.tag() == OBJECT).then(|| self.borrow_vec())
    }

    fn borrow_vec<H>(&mut self) -> NodeMut<'_, K, H> {
        // SAFETY: the caller has checked that the tag matches `H`. The block is accessible only through the
        // guard, until the guard is dropped and writes the block's address back to the node.
        let thin = ManuallyDrop::new(unsafe { ThinVec::from_ptr(self.block()) });
        NodeMut { node: self, thin }
    }

    /// Returns the size of the node's own allocation in bytes, excluding its children.
    pub fn block_bytes(&self) -> usize {
        // SAFETY: as in `view`.
        unsafe {
            match self.tag() {
                WIDE_INT | WIDE_UINT | WIDE_FLOAT => size_class(8),
                TEXT => ManuallyDrop::new(SetMember::from_ptr(self.block())).allocated_bytes(),
                ARRAY => ManuallyDrop::new(ArrayElements::<K>::from_ptr(self.block())).allocated_bytes(),
                OBJECT => ManuallyDrop::new(ObjectMembers::<K>::from_ptr(self.block())).allocated_bytes(),
                PACKED => self.block().cast::<PackedFloats>().as_ref().allocated_bytes(),
                _ => 0,
            }
        }
    }

    /// Moves the node's own allocation for active defragmentation.
    pub fn defrag(&mut self, defragger: &mut Defragger) {
        let tag = self.tag();
        // SAFETY: as in `view`. The node is the only owner of the block and stores the new address below.
        let block = unsafe {
            match tag {
                WIDE_INT | WIDE_UINT | WIDE_FLOAT => {
                    let mut boxed = Box::from_raw(self.block().cast::<u64>().as_ptr());
                    defrag_box(&mut boxed, defragger);
                    NonNull::from(Box::leak(boxed)).cast()
                }
                TEXT => {
                    let mut member = SetMember::from_ptr(self.block());
                    member.defrag(defragger);
                    member.into_ptr()
                }
                ARRAY => {
                    let mut elements = ArrayElements::<K>::from_ptr(self.block());
                    elements.defrag(defragger);
                    elements.into_ptr()
                }
                OBJECT => {
                    let mut members = ObjectMembers::<K>::from_ptr(self.block());
                    members.defrag(defragger);
                    members.into_ptr()
                }
                PACKED => {
                    let mut floats = Box::from_raw(self.block().cast::<PackedFloats>().as_ptr());
                    floats.defrag(defragger);
                    defrag_box(&mut floats, defragger);
                    NonNull::from(Box::leak(floats)).cast()
                }
                _ => return,
            }
        };
        std::mem::forget(std::mem::replace(self, JsonNode::from_block(tag, block)));
    }
}

impl<K> Drop for JsonNode<K> {
    #[inline]
    fn drop(&mut self) {
        // SAFETY: the tag identifies what the node owns, and the only owner is being dropped.
        unsafe {
            match self.tag() {
                WIDE_INT | WIDE_UINT | WIDE_FLOAT => {
                    drop(Box::from_raw(self.block().cast::<u64>().as_ptr()));
                }
                TEXT => drop(SetMember::from_ptr(self.block())),
                ARRAY => drop(ArrayElements::<K>::from_ptr(self.block())),
                OBJECT => drop(ObjectMembers::<K>::from_ptr(self.block())),
                PACKED => drop(Box::from_raw(self.block().cast::<PackedFloats>().as_ptr())),
                _ => {}
            }
        }
    }
}

impl<K: Clone> Clone for JsonNode<K> {
    fn clone(&self) -> Self {
        match self.view() {
            JsonNodeView::Text(text) => JsonNode::text(text),
            JsonNodeView::Array(Elements::Nodes(nodes)) => JsonNode::collect_array(nodes.iter().cloned()),
            JsonNodeView::Array(Elements::Packed(floats)) => JsonNode::packed(floats.clone()),
            JsonNodeView::JsonObjectView(object) => {
                let mut copy = ThinVec::with_capacity(object.extra.clone(), object.values.len());
                for value in object.values {
                    copy.push(value.clone());
                }
                JsonNode::object(copy)
            }
            JsonNodeView::Int(value) => JsonNode::int(value),
            JsonNodeView::UInt(value) => JsonNode::uint(value),
            JsonNodeView::Float(value) => JsonNode::float(value),
            JsonNodeView::Bool(value) => JsonNode::bool(value),
            JsonNodeView::Null => JsonNode::NULL,
        }
    }
}

impl<K> Default for JsonNode<K> {
    fn default() -> Self {
        JsonNode::NULL
    }
}

/// Mutable access to the vector of an array or object. Dropping the guard writes the vector's address, which
/// may have changed, back to the node.
pub struct NodeMut<'a, K, H> {
    node: &'a mut JsonNode<K>,
    thin: ManuallyDrop<ThinVec<H, JsonNode<K>>>,
}

impl<K, H> Deref for NodeMut<'_, K, H> {
    type Target = ThinVec<H, JsonNode<K>>;

    fn deref(&self) -> &Self::Target {
        &self.thin
    }
}

impl<K, H> DerefMut for NodeMut<'_, K, H> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.thin
    }
}

impl<K, H> Drop for NodeMut<'_, K, H> {
    fn drop(&mut self) {
        // SAFETY: `thin` is not used again, and ownership of the block returns to the node.
        let thin = unsafe { ManuallyDrop::take(&mut self.thin) };
        let new = JsonNode::from_block(self.node.tag(), thin.into_ptr());
        std::mem::forget(std::mem::replace(self.node, new));
    }
}

/// The member names (keys) of an object. Several objects may share one key set. Comparing or printing a node
/// requires its keys, so the type that stores the keys implements both operations.
pub trait KeySet: Sized {
    /// Returns true if both nodes represent the same JSON value.
    fn nodes_equal(a: &JsonNode<Arc<Self>>, b: &JsonNode<Arc<Self>>) -> bool;

    /// Writes `node` as JSON text.
    ///
    /// # Errors
    /// Fails if the formatter fails.
    fn fmt_node(node: &JsonNode<Arc<Self>>, f: &mut fmt::Formatter<'_>) -> fmt::Result;
}

impl<K: KeySet> PartialEq for JsonNode<Arc<K>> {
    fn eq(&self, other: &Self) -> bool {
        K::nodes_equal(self, other)
    }
}

impl<K: KeySet> fmt::Debug for JsonNode<Arc<K>> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        K::fmt_node(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Random;
    use aikv_sys::defrag::DefragSelection;

    #[test]
    fn numbers_and_strings_round_trip() {
        let mut defragger = Defragger::new(DefragSelection::All);
        let mut random = Random::from_env();
        for _ in 0..if cfg!(miri) { 200 } else { 100_000 } {
            let int = random.next() as i64 >> random.below(64);
            let big = random.next() >> random.below(64);
            let cents = (random.next() as i64 >> (20 + random.below(40))) as f64 / 100.0;
            let any = f64::from_bits(random.next());
            let text = vec![b'x'; random.below(30) as usize];
            let mut nodes: [JsonNode<()>; 4] =
                [JsonNode::int(int), JsonNode::uint(big), JsonNode::float(cents), JsonNode::text(&text)];
            for node in &mut nodes {
                node.defrag(&mut defragger);
            }
            let [a, b, c, d] = nodes.clone();
            assert!(matches!(a.view(), JsonNodeView::Int(n) if n == int));
            match b.view() {
                JsonNodeView::Int(n) => assert_eq!(n as u64, big),
                JsonNodeView::UInt(n) => assert_eq!((n, n > i64::MAX as u64), (big, true)),
                _ => unreachable!(),
            }
            assert!(matches!(c.view(), JsonNodeView::Float(n) if n.to_bits() == cents.to_bits()));
            assert!(matches!(d.view(), JsonNodeView::Text(bytes) if bytes == text));
            if any.is_finite() {
                let node: JsonNode<()> = JsonNode::float(any);
                assert!(matches!(node.view(), JsonNodeView::Float(n) if n.to_bits() == any.to_bits()));
            }
        }
        for (value, bytes) in [(19.95, 0), (-0.0, 8), (0.0, 0), (1e300, 8), (52.520008, 0), (0.1 + 0.2, 8)] {
            let node: JsonNode<()> = JsonNode::float(value);
            assert!(matches!(node.view(), JsonNodeView::Float(n) if n.to_bits() == value.to_bits()));
            assert_eq!(node.block_bytes(), bytes, "{value}");
        }
    }

    #[test]
    fn containers_are_mutable_through_guard() {
        let mut node: JsonNode<String> = JsonNode::object(ThinVec::with_capacity("names".to_owned(), 0));
        for i in 0..50 {
            let mut members = node.members_mut().unwrap();
            members.push(JsonNode::array(ThinVec::with_capacity((), 0)));
            members.extra_mut().push('x');
            drop(members);
            assert!(node.elements_mut().is_none());
            node.children_mut()[i].elements_mut().unwrap().push(JsonNode::int(i as i64));
        }
        let copy = node.clone();
        node.members_mut().unwrap().remove(0);
        assert_eq!((node.children().len(), copy.children().len()), (49, 50));
        assert!(matches!(copy.view(), JsonNodeView::JsonObjectView(object) if object.extra.len() == 55));
        assert!(matches!(copy.children()[7].children()[0].view(), JsonNodeView::Int(7)));
    }
}
