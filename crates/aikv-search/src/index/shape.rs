//! GEOSHAPE fields: points and polygons in well-known text (WKT), with an R-tree of their bounding boxes.
//!
//! Edges are straight lines in both coordinate systems. SPHERICAL only restricts the range of coordinates.

use geo::{Coord, Geometry, LineString, Point, Polygon, Relate, Validation};
use rstar::primitives::{GeomWithData, Rectangle};
use rstar::{AABB, Envelope, RTree};

use super::DocId;
use super::column::Column;
use crate::query::ShapeRelation;
use crate::schema::CoordinateSystem;

/// Validating a polygon can take quadratic time, and cannot be interrupted.
const MAX_POINTS: usize = 4_096;
/// Products of larger coordinates could overflow.
const MAX_FLAT_COORDINATE: f64 = 1e50;

/// The reason why the well-known text of a shape was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ShapeError {
    /// The text is malformed or describes another kind of geometry.
    #[error("Expected a POINT or POLYGON in well-known text")]
    Syntax,
    /// A point is outside the field's coordinate system.
    #[error("A coordinate is out of range")]
    Coordinate,
    /// The polygon exceeds the fixed limit on points.
    #[error("A polygon can have at most {MAX_POINTS} points")]
    TooLarge,
    /// The polygon is degenerate or intersects itself.
    #[error("invalid geometry")]
    Invalid,
}

/// A point or polygon with its bounding box.
#[derive(PartialEq)]
pub(crate) struct Shape {
    geometry: Geometry,
    bounds: AABB<[f64; 2]>,
    point_count: usize,
}

impl Shape {
    /// Parses a shape without checking its topology. See [`Shape::validate`].
    pub(crate) fn parse(text: &[u8], system: CoordinateSystem) -> Result<Shape, ShapeError> {
        let text = str::from_utf8(text).map_err(|_| ShapeError::Syntax)?.trim();
        let (keyword, body) = text.split_at(text.find('(').ok_or(ShapeError::Syntax)?);
        if body.matches(',').count() >= MAX_POINTS {
            return Err(ShapeError::TooLarge);
        }
        let body = strip_parentheses(body)?;
        if keyword.trim_end().eq_ignore_ascii_case("POINT") {
            let point = parse_coordinates(body, system)?;
            let bounds = AABB::from_point(point.into());
            return Ok(Shape { geometry: Point(point).into(), bounds, point_count: 1 });
        }
        if !keyword.trim_end().eq_ignore_ascii_case("POLYGON") {
            return Err(ShapeError::Syntax);
        }
        let mut rings = Vec::new();
        for ring in body.split_inclusive(')') {
            let ring = if rings.is_empty() { Some(ring) } else { ring.trim_start().strip_prefix(',') };
            let points = strip_parentheses(ring.ok_or(ShapeError::Syntax)?)?.split(',');
            rings.push(LineString(points.map(|it| parse_coordinates(it, system)).collect::<Result<_, _>>()?));
        }
        let point_count = rings.iter().map(|ring| ring.0.len()).sum();
        let mut rings = rings.into_iter();
        let exterior = rings.next().ok_or(ShapeError::Syntax)?;
        let corners: Vec<[f64; 2]> = exterior.coords().map(|point| (*point).into()).collect();
        let geometry = Polygon::new(exterior, rings.collect()).into();
        Ok(Shape { geometry, bounds: AABB::from_points(&corners), point_count })
    }

    /// Rejects polygons that are degenerate or intersect themselves, for which relations are undefined.
    pub(crate) fn validate(&self) -> Result<(), ShapeError> {
        if self.geometry.is_valid() { Ok(()) } else { Err(ShapeError::Invalid) }
    }

    /// Tests whether this shape has `relation` to `other`. Returns the result and the work that the test
    /// took.
    pub(crate) fn relates(&self, relation: ShapeRelation, other: &Shape) -> (bool, usize) {
        if !self.bounds.intersects(&other.bounds) {
            return (relation == ShapeRelation::Disjoint, 2);
        }
        let matrix = self.geometry.relate(&other.geometry);
        let holds = match relation {
            ShapeRelation::Within => matrix.is_within(),
            ShapeRelation::Contains => matrix.is_contains(),
            ShapeRelation::Intersects => matrix.is_intersects(),
            ShapeRelation::Disjoint => matrix.is_disjoint(),
        };
        (holds, 300 + 50 * (self.point_count + other.point_count))
    }

    pub(crate) fn point_count(&self) -> usize {
        self.point_count
    }

    fn memory_bytes(&self) -> usize {
        size_of::<Shape>() + 2 * size_of::<TreeEntry>() + self.point_count * size_of::<Coord>()
    }

    fn tree_entry(&self, id: DocId) -> TreeEntry {
        GeomWithData::new(Rectangle::from_aabb(self.bounds), id)
    }
}

fn strip_parentheses(text: &str) -> Result<&str, ShapeError> {
    let inner = text.trim().strip_prefix('(').and_then(|text| text.strip_suffix(')'));
    inner.map(str::trim).ok_or(ShapeError::Syntax)
}

fn parse_coordinates(text: &str, system: CoordinateSystem) -> Result<Coord, ShapeError> {
    let mut numbers = text.split_ascii_whitespace().map(str::parse::<f64>);
    let (Some(Ok(x)), Some(Ok(y)), None) = (numbers.next(), numbers.next(), numbers.next()) else {
        return Err(ShapeError::Syntax);
    };
    let is_in_range = match system {
        CoordinateSystem::Flat => x.abs() <= MAX_FLAT_COORDINATE && y.abs() <= MAX_FLAT_COORDINATE,
        CoordinateSystem::Spherical => x.abs() <= 180.0 && y.abs() <= 90.0,
    };
    // Adding zero turns a negative zero into a positive one.
    if is_in_range { Ok(Coord { x: x + 0.0, y: y + 0.0 }) } else { Err(ShapeError::Coordinate) }
}

type TreeEntry = GeomWithData<Rectangle<[f64; 2]>, DocId>;

/// The shapes of one field, with an R-tree of their bounding boxes.
#[derive(Default)]
pub(crate) struct ShapeIndex {
    shapes: Column<Option<Box<Shape>>>,
    tree: RTree<TreeEntry>,
    heap_bytes: usize,
}

impl ShapeIndex {
    pub(crate) fn get(&self, id: DocId) -> Option<&Shape> {
        self.shapes.get(id)?.as_deref()
    }

    pub(super) fn set(&mut self, id: DocId, shape: Option<Box<Shape>>) {
        if let Some(previous) = self.shapes.take(id) {
            self.heap_bytes -= previous.memory_bytes();
            self.tree.remove(&previous.tree_entry(id));
        }
        if let Some(shape) = shape {
            self.heap_bytes += shape.memory_bytes();
            self.tree.insert(shape.tree_entry(id));
            self.shapes.set(id, Some(shape));
        }
    }

    /// Returns the documents whose bounding box intersects that of `shape`.
    pub(crate) fn near(&self, shape: &Shape) -> impl Iterator<Item = DocId> {
        self.tree.locate_in_envelope_intersecting(shape.bounds).map(|entry| entry.data)
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.shapes.memory_bytes() + self.heap_bytes
    }
}
