//! GEOSHAPE fields: points and polygons in well-known text (WKT), with an R-tree of their bounding boxes.
//!
//! FLAT shapes have straight edges. [`sphere`](super::sphere) relates the shapes of a SPHERICAL field.

use aikv_sys::budget::{Budget, Exceeded};
use geo::{Coord, Geometry, Intersects, LineString, Point, Polygon, Rect, Relate, Validation};
use rstar::primitives::{GeomWithData, Rectangle};
use rstar::{AABB, Envelope, RTree, SelectionFunction};

use super::DocId;
use super::column::Column;
use super::sphere::Figure;
use crate::query::ShapeRelation;
use crate::schema::CoordinateSystem;
use crate::work::MAX_DOCUMENT_STEPS;

/// Validating a polygon cannot be interrupted.
pub(crate) const MAX_POINTS: usize = 250_000;
/// The work of sorting or indexing one edge.
pub(super) const EDGE_WORK: usize = 40;
/// Products of larger coordinates could overflow.
const MAX_FLAT_COORDINATE: f64 = 1e50;
/// The work that relating two rings takes for each pair of edges that may cross.
const CROSSING_WORK: usize = 100;
/// Up to this many pairs of edges, counting the crossings is not worth the time.
const MAX_UNCOUNTED_PAIRS: usize = 4_096;

/// The reason why the well-known text of a shape was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ShapeError {
    /// The text is malformed or describes another kind of geometry.
    #[error("Expected a POINT or POLYGON in well-known text")]
    Syntax,
    /// A point is outside the field's coordinate system.
    #[error("A coordinate is out of range")]
    Coordinate,
    /// The polygon exceeds the fixed limit on points, or on the work of validating it.
    #[error("The polygon has too many points, or too many long edges side by side")]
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
    /// The system in which the shape is validated, and in which other shapes are compared with it.
    system: CoordinateSystem,
}

impl Shape {
    /// Parses a shape without checking its topology. See [`Shape::validate`].
    pub(crate) fn parse(text: &[u8], system: CoordinateSystem) -> Result<Shape, ShapeError> {
        if text.split(|byte| *byte == b',').nth(MAX_POINTS).is_some() {
            return Err(ShapeError::TooLarge);
        }
        let mut shape = Shape::parse_points(text, system)?;
        if system == CoordinateSystem::Spherical {
            shape.bounds = Figure::new(&shape.geometry).widen(shape.bounds, &shape.geometry);
        }
        Ok(shape)
    }

    /// The bounds of the result enclose only its points, and not the arcs between them.
    fn parse_points(text: &[u8], system: CoordinateSystem) -> Result<Shape, ShapeError> {
        let text = str::from_utf8(text).map_err(|_| ShapeError::Syntax)?.trim();
        let (keyword, body) = text.split_at(text.find('(').ok_or(ShapeError::Syntax)?);
        let body = strip_parentheses(body)?;
        if keyword.trim_end().eq_ignore_ascii_case("POINT") {
            let point = parse_coordinates(body, system)?;
            let bounds = AABB::from_point(point.into());
            return Ok(Shape { geometry: Point(point).into(), bounds, point_count: 1, system });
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
        Ok(Shape { geometry, bounds: AABB::from_points(&corners), point_count, system })
    }

    /// Rejects polygons that are degenerate or intersect themselves, for which relations are undefined.
    pub(crate) fn validate(&self) -> Result<(), ShapeError> {
        let is_valid = match self.system {
            CoordinateSystem::Flat => self.geometry.is_valid(),
            CoordinateSystem::Spherical => {
                let limit = Budget::with_steps(MAX_DOCUMENT_STEPS);
                Figure::new(&self.geometry).is_valid(&limit).map_err(|_| ShapeError::TooLarge)?
            }
        };
        if is_valid { Ok(()) } else { Err(ShapeError::Invalid) }
    }

    /// Estimates the work of [`Shape::validate`], which compares the edges of each ring and relates all pairs
    /// of rings. Fails if the edges alone would take too long under any budget.
    pub(crate) fn validation_steps(&self) -> Result<usize, ShapeError> {
        let mut edge_steps = self.point_count * (self.point_count / 2);
        if edge_steps > MAX_UNCOUNTED_PAIRS {
            let comparisons = match self.system {
                CoordinateSystem::Flat => self.rings().map(count_swept_pairs).sum(),
                CoordinateSystem::Spherical => {
                    Figure::new(&self.geometry).comparison_steps(MAX_DOCUMENT_STEPS)
                }
            };
            edge_steps = edge_steps.min(2 * EDGE_WORK * self.point_count + comparisons);
        }
        if edge_steps > MAX_DOCUMENT_STEPS {
            return Err(ShapeError::TooLarge);
        }
        let holes = self.rings().count().saturating_sub(1);
        let crossings = if holes == 0 { 0 } else { self.crossing_steps(self, |ring, other| ring < other) };
        Ok(edge_steps + self.point_count * 20 * (1 + holes) + crossings)
    }

    fn rings(&self) -> impl Iterator<Item = &LineString> {
        let polygon = if let Geometry::Polygon(polygon) = &self.geometry { Some(polygon) } else { None };
        polygon.into_iter().flat_map(|it| std::iter::once(it.exterior()).chain(it.interiors()))
    }

    /// Returns the bounding box of each edge, with the number of its ring.
    fn edges(&self) -> RTree<GeomWithData<Rectangle<[f64; 2]>, u32>> {
        let edges = self.rings().zip(0..).flat_map(|(ring, number)| {
            let bounds = ring.lines().map(|edge| Rectangle::from_corners(edge.start.into(), edge.end.into()));
            bounds.map(move |bounds| GeomWithData::new(bounds, number))
        });
        RTree::bulk_load(edges.collect())
    }

    /// Estimates the work for the edges that may cross, in the pairs of rings that `is_counted` selects.
    fn crossing_steps(&self, other: &Shape, is_counted: fn(u32, u32) -> bool) -> usize {
        let all_pairs = self.point_count * other.point_count;
        if all_pairs <= MAX_UNCOUNTED_PAIRS {
            return all_pairs * 4;
        }
        let (edges, other_edges) = (self.edges(), other.edges());
        let pairs = edges.intersection_candidates_with_other_tree(&other_edges);
        let pairs = pairs.filter(|(edge, other)| is_counted(edge.data, other.data));
        pairs.take(MAX_DOCUMENT_STEPS / CROSSING_WORK).count() * CROSSING_WORK
    }

    /// Returns `None` unless `other` is a polygon whose edges all miss the bounding box of this flat shape.
    /// The whole box is then on one side of them, so one corner decides.
    fn is_clear_inside(&self, other: &Shape) -> Option<bool> {
        let (Geometry::Polygon(polygon), CoordinateSystem::Flat) = (&other.geometry, self.system) else {
            return None;
        };
        let bounds = Rect::new(self.bounds.lower(), self.bounds.upper());
        let is_touched = other.rings().flat_map(LineString::lines).any(|edge| bounds.intersects(&edge));
        (!is_touched).then(|| polygon.intersects(&bounds.min()))
    }

    /// Tests whether this shape has `relation` to `other`, unless that takes more than `max_steps`.
    pub(crate) fn relates(
        &self,
        relation: ShapeRelation,
        other: &Shape,
        max_steps: usize,
        work: &Budget,
    ) -> Result<bool, Exceeded> {
        if !self.bounds.intersects(&other.bounds) {
            return Ok(relation == ShapeRelation::Disjoint);
        }
        if other.system == CoordinateSystem::Spherical {
            let max_steps = max_steps.min(MAX_DOCUMENT_STEPS);
            let (figure, limit) = (Figure::new(&self.geometry), Budget::with_steps(max_steps));
            let result = figure.relates(relation, &Figure::new(&other.geometry), &limit);
            work.spend(20 * (self.point_count + other.point_count) + max_steps - limit.steps_left());
            return result;
        }
        work.spend(4 * other.point_count);
        if let Some(is_inside) = self.is_clear_inside(other) {
            return Ok(match relation {
                ShapeRelation::Within | ShapeRelation::Intersects => is_inside,
                ShapeRelation::Contains => false,
                ShapeRelation::Disjoint => !is_inside,
            });
        }
        let steps =
            300 + 50 * (self.point_count + other.point_count) + self.crossing_steps(other, |_, _| true);
        work.spend(steps);
        if steps > max_steps.min(MAX_DOCUMENT_STEPS) {
            return Err(Exceeded::Work);
        }
        let matrix = self.geometry.relate(&other.geometry);
        Ok(match relation {
            ShapeRelation::Within => matrix.is_within(),
            ShapeRelation::Contains => matrix.is_contains(),
            ShapeRelation::Intersects => matrix.is_intersects(),
            ShapeRelation::Disjoint => matrix.is_disjoint(),
        })
    }

    pub(crate) fn point_count(&self) -> usize {
        self.point_count
    }

    pub(super) fn memory_bytes(&self) -> usize {
        size_of::<Shape>() + 2 * size_of::<TreeEntry>() + self.point_count * size_of::<Coord>()
    }

    fn tree_entry(&self, id: DocId) -> TreeEntry {
        GeomWithData::new(Rectangle::from_aabb(self.bounds), id)
    }
}

/// Counts the pairs of edges whose ranges of x overlap. The sweep that validates a flat ring compares these.
fn count_swept_pairs(ring: &LineString) -> usize {
    let mut ranges =
        Vec::from_iter(ring.lines().map(|it| (it.start.x.min(it.end.x), it.start.x.max(it.end.x))));
    ranges.sort_by(|a, b| a.0.total_cmp(&b.0));
    ranges.iter().enumerate().map(|(at, range)| ranges[at + 1..].partition_point(|it| it.0 <= range.1)).sum()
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
        CoordinateSystem::Spherical => x.is_finite() && y.abs() <= 90.0,
    };
    // A map that shows the 180th meridian continues its longitudes beyond it. Bounding boxes need one range.
    let is_beyond = system == CoordinateSystem::Spherical && x.abs() > 180.0;
    let x = if is_beyond { (x % 360.0 + 540.0) % 360.0 - 180.0 } else { x };
    // Adding zero turns a negative zero into a positive one.
    if is_in_range { Ok(Coord { x: x + 0.0, y: y + 0.0 }) } else { Err(ShapeError::Coordinate) }
}

type TreeEntry = GeomWithData<Rectangle<[f64; 2]>, DocId>;

/// Finds the entry of a document and counts the work. If many shapes are equal, the search visits them all.
struct EntrySearch<'a> {
    id: DocId,
    bounds: AABB<[f64; 2]>,
    work: &'a Budget,
}

impl SelectionFunction<TreeEntry> for EntrySearch<'_> {
    fn should_unpack_parent(&self, envelope: &AABB<[f64; 2]>) -> bool {
        self.work.spend(8);
        envelope.contains_envelope(&self.bounds)
    }

    fn should_unpack_leaf(&self, entry: &TreeEntry) -> bool {
        entry.data == self.id
    }
}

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

    pub(super) fn set(&mut self, id: DocId, shape: Option<Box<Shape>>, work: &Budget) {
        if let Some(previous) = self.shapes.take(id) {
            self.heap_bytes -= previous.memory_bytes();
            self.tree.remove_with_selection_function(EntrySearch { id, bounds: previous.bounds, work });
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
