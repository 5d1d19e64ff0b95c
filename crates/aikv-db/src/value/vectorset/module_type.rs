//! Implements vector sets as a module type, with the RDB encoding of Redis 8.
//!
//! The header has the dimension, the number of elements, `quantization | M << 8`, the flags, and optionally
//! the input dimension and matrix of a projection. Each element has its name, its attributes if the flags
//! include `HAS_ATTRIBUTES`, its encoded vector (the *code*), and a list of integers preceded by its length.
//! The list has:
//!
//! 1. An ID, and `top level | version << 24`.
//! 2. For each level: the number of links, the capacity of the link list, and the IDs of the linked elements.
//!    If `version` is 1, one more integer describes the longest link.
//! 3. The bits of two floats: `range << 32 | norm`.
//!
//! AiKv writes version 0, for which Redis computes the longest links itself.

use super::projection::Projection;
use super::{DEFAULT_M, MAX_M, Shape, VectorSet, next_uid};
use crate::value::module_type::{FieldReader, ModuleField, ModuleType, ModuleValue};
use crate::value::{Object, ValueType};
use aikv_collections::defrag::defrag_box;
use aikv_collections::shared::Share;
use aikv_sys::defrag::Defragger;
use aikv_vector::{Code, MAX_DIMENSIONS, NodeId, Quantization, SavedNode};
use std::collections::HashMap;

pub(crate) static TYPE: ModuleType =
    ModuleType { kind: ValueType::VectorSet, name: "vectorset", newest_version: 0, load };

/// The quantizations, indexed by their number in the header.
const QUANTIZATIONS: [Quantization; 3] = [Quantization::Float, Quantization::Int8, Quantization::Binary];
const HAS_PROJECTION: u64 = 1;
const HAS_ATTRIBUTES: u64 = 2;
const ELEMENTS_PER_DEFRAG_STEP: usize = 100;

/// The integers that follow the code of an element.
struct SavedParams {
    id: u64,
    /// The IDs of the neighbors on each level.
    levels: Vec<Vec<u64>>,
    range: f32,
    norm: f32,
}

fn load(version: u16, input: &mut dyn FieldReader) -> Option<Object> {
    if version != 0 {
        return None;
    }
    let dim = load_dimension(input)?;
    let count = u32::try_from(input.unsigned()?).ok().filter(|count| *count > 0)?;
    let config = usize::try_from(input.unsigned()?).ok()?;
    let m = match config >> 8 {
        // The first releases did not save M.
        0 => DEFAULT_M,
        m @ 1..=MAX_M => m,
        _ => return None,
    };
    let flags = input.unsigned().filter(|flags| flags & !(HAS_PROJECTION | HAS_ATTRIBUTES) == 0)?;
    let projection = match flags & HAS_PROJECTION {
        0 => None,
        _ => Some(Projection::from_matrix(load_dimension(input)?, dim, input.string()?)?),
    };
    let mut set =
        VectorSet::new(Shape { dim, quantization: *QUANTIZATIONS.get(config & 0xff)?, m }, projection);
    let params: Option<Vec<_>> = (0..count).map(|_| set.load_element(input, flags)).collect();
    set.index.restore_links(&resolve_links(params?)?).ok()?;
    set.insertions = u64::from(count);
    Some(Object::Module(Box::new(set)))
}

fn load_dimension(input: &mut dyn FieldReader) -> Option<usize> {
    usize::try_from(input.unsigned()?).ok().filter(|dim| (1..=MAX_DIMENSIONS).contains(dim))
}

fn load_params(input: &mut dyn FieldReader) -> Option<SavedParams> {
    let mut remaining = input.unsigned()?;
    let mut next = || {
        remaining = remaining.checked_sub(1)?;
        input.unsigned()
    };
    let (id, header) = (next()?, next()?);
    let (top_level, version) = (header & 0xff, header >> 24);
    let mut levels = Vec::with_capacity(top_level as usize + 1);
    for _ in 0..=top_level {
        let (count, _capacity) = (next()?, next()?);
        levels.push(collect_all((0..usize::try_from(count).ok()?).map(|_| next()))?);
        if version == 1 {
            let _longest_link = next()?;
        }
    }
    let floats = next()?;
    let (range, norm) = (f32::from_bits((floats >> 32) as u32), f32::from_bits(floats as u32));
    (remaining == 0 && version <= 1).then_some(SavedParams { id, levels, range, norm })
}

/// Replaces each saved ID in the links with the position of that element in `params`. Returns `None` if an ID
/// is repeated or unknown.
fn resolve_links(params: Vec<SavedParams>) -> Option<Vec<SavedNode>> {
    let positions: HashMap<u64, u32, foldhash::fast::RandomState> =
        params.iter().map(|node| node.id).zip(0..).collect();
    if positions.len() < params.len() {
        return None;
    }
    let resolve = |ids: &Vec<u64>| collect_all(ids.iter().map(|id| positions.get(id).copied()));
    let saved_node =
        |node: SavedParams| Some(SavedNode { levels: collect_all(node.levels.iter().map(resolve))? });
    params.into_iter().map(saved_node).collect()
}

/// Like `collect`, which would start without capacity, because any item may end it.
fn collect_all<T>(items: impl ExactSizeIterator<Item = Option<T>>) -> Option<Vec<T>> {
    let mut all = Vec::with_capacity(items.len().min(2 * MAX_M));
    for item in items {
        all.push(item?);
    }
    Some(all)
}

impl VectorSet {
    /// Loads an element without its links.
    fn load_element(&mut self, input: &mut dyn FieldReader, flags: u64) -> Option<SavedParams> {
        let Shape { dim, quantization, .. } = self.shape;
        let name = input.string()?;
        let attributes = if flags & HAS_ATTRIBUTES == 0 { Vec::new() } else { input.string()? };
        let mut bytes = input.string().filter(|bytes| bytes.len() == quantization.code_bytes(dim))?;
        if quantization == Quantization::Int8 {
            // The dot product is not defined for -128, which quantization never produces.
            for byte in &mut bytes {
                *byte = (*byte as i8).max(-i8::MAX) as u8;
            }
        }
        let params = load_params(input)?;
        let id = self.index.insert_code(Code::new(&bytes, params.range, params.norm));
        self.push_element(&name, id);
        self.set_attributes(id, &attributes);
        // A repeated name replaces its entry in `ids`.
        (self.ids.len() == self.len()).then_some(params)
    }

    fn save_params(&self, id: NodeId, params: &mut Vec<u64>) {
        // Redis numbers its nodes from 1.
        let saved_id = |id: &NodeId| u64::from(id.get()) + 1;
        let levels = self.index.levels(id);
        params.extend([saved_id(&id), levels as u64 - 1]);
        for level in 0..levels {
            let links = self.index.links(id, level);
            let capacity = if level == 0 { 2 * self.shape.m } else { self.shape.m };
            params.extend([links.len() as u64, capacity.max(links.len()) as u64]);
            params.extend(links.iter().map(saved_id));
        }
        params.push(packed_floats(self.index.code(id)));
    }

    /// Returns the header field `quantization | M << 8`.
    fn config(&self) -> u64 {
        let quantization = QUANTIZATIONS.iter().position(|known| *known == self.shape.quantization);
        (quantization.expect("every quantization is listed") | (self.shape.m << 8)) as u64
    }
}

fn packed_floats(code: Code<'_>) -> u64 {
    (u64::from(code.range().to_bits()) << 32) | u64::from(code.norm().to_bits())
}

impl ModuleValue for VectorSet {
    fn module_type(&self) -> &'static ModuleType {
        &TYPE
    }

    fn element_count(&self) -> Option<usize> {
        Some(self.len())
    }

    fn duplicate(&self) -> Object {
        Object::Module(Box::new(VectorSet { uid: next_uid(), ..self.clone() }))
    }

    fn share(&self) -> Object {
        Object::Module(Box::new(Share::share(self)))
    }

    fn memory_bytes(&self) -> usize {
        let matrix_bytes = self.projection.as_ref().map_or(0, |projection| projection.matrix().len());
        let element_bytes = self.elements.memory_bytes() + self.element_bytes;
        size_of::<VectorSet>()
            + matrix_bytes
            + element_bytes
            + self.index.memory_bytes()
            + self.changes.memory_bytes()
    }

    fn free_effort_exceeds(&self, threshold: usize) -> bool {
        self.len() > threshold
    }

    /// Moves only attributes. Encoded vectors and links are stored in large chunks, which do not fragment.
    fn defrag_step(&mut self, cursor: u64, defragger: &mut Defragger) -> Option<u64> {
        for index in (cursor as usize..).take(ELEMENTS_PER_DEFRAG_STEP) {
            let element = self.elements.get_unshared(index);
            let Some(attributes) = element.and_then(|element| element.attributes.as_mut()) else { continue };
            defrag_box(attributes, defragger);
            if let Some(attributes) = attributes.get_mut() {
                attributes.defrag(defragger);
            }
        }
        Some(cursor + ELEMENTS_PER_DEFRAG_STEP as u64).filter(|next| *next < self.len() as u64)
    }

    fn encoding_version(&self) -> u16 {
        0
    }

    fn save(&self, _key: &[u8], emit: &mut dyn FnMut(ModuleField<'_>)) {
        let has_attributes = self.attributes_count > 0;
        let flags = (u64::from(self.projection.is_some()) * HAS_PROJECTION)
            | (u64::from(has_attributes) * HAS_ATTRIBUTES);
        for number in [self.shape.dim as u64, self.len() as u64, self.config(), flags] {
            emit(ModuleField::Unsigned(number));
        }
        if let Some(projection) = &self.projection {
            emit(ModuleField::Unsigned(projection.input_dim() as u64));
            emit(ModuleField::String(projection.matrix().into()));
        }
        let mut params = Vec::new();
        for id in self.index.ids() {
            emit(ModuleField::String(self.name(id).into()));
            if has_attributes {
                emit(ModuleField::String(self.attributes(id).unwrap_or_default().into()));
            }
            emit(ModuleField::String(self.index.code(id).bytes().into()));
            self.save_params(id, &mut params);
            emit(ModuleField::Unsigned(params.len() as u64));
            for param in params.drain(..) {
                emit(ModuleField::Unsigned(param));
            }
        }
    }

    fn saved_bytes(&self) -> usize {
        self.memory_bytes()
    }

    /// Leaves out the graph, which depends on the order of the insertions.
    fn digest(&self, emit: &mut dyn FnMut(&[u8])) {
        emit(&self.config().to_le_bytes());
        emit(self.projection.as_ref().map_or(&[], Projection::matrix));
        for (name, id) in self.ids.iter() {
            let code = self.index.code(*id);
            emit(name);
            emit(code.bytes());
            emit(&packed_floats(code).to_le_bytes());
            emit(self.attributes(*id).unwrap_or_default());
        }
    }
}
