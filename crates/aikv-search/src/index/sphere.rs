//! Points and polygons on a sphere, whose edges are the shorter arcs of great circles. As in Redis, a ring
//! encloses the smaller of its two sides, whatever its direction.
//!
//! Points are unit vectors, so that the poles and the 180th meridian are no special cases.

use aikv_sys::budget::{Budget, Exceeded};
use geo::{Coord, CoordsIter, Geometry, LineString};
use rstar::primitives::{GeomWithData, Rectangle};
use rstar::{AABB, RTree};
use std::f64::consts::TAU;

use super::shape::EDGE_WORK;
use crate::query::ShapeRelation;

/// Points within this angle, which is 6 µm on the earth, are the same. Rounding errors are far smaller.
const TOLERANCE: f64 = 1e-12;
/// The degrees by which a bounding box is widened to allow for `TOLERANCE`.
const MARGIN_DEGREES: f64 = 1e-9;
/// An edge between opposite points has no direction, and a ring around a hemisphere has no smaller side.
/// Both are invalid within this angle or area.
const AMBIGUITY: f64 = 1e-9;
/// The work of locating a point, for each edge.
const LOCATION_WORK: usize = 4;
/// This many pairs of edges are compared in one step.
const PAIRS_PER_STEP: usize = 2;
/// The work of finding a pair of edges in an [`EdgeTree`], and comparing them.
const NEAR_PAIR_WORK: usize = 3;
/// Comparing an edge with this many others takes about as long as putting it into an [`EdgeTree`].
const MAX_SCANNED_EDGES: usize = EDGE_WORK * PAIRS_PER_STEP;
const NORTH: Vector = Vector([0.0, 0.0, 1.0]);

#[derive(Clone, Copy)]
pub(super) struct Vector([f64; 3]);

impl Vector {
    fn from_degrees(point: Coord) -> Vector {
        let (longitude, latitude) = (point.x.to_radians(), point.y.to_radians());
        Vector([latitude.cos() * longitude.cos(), latitude.cos() * longitude.sin(), latitude.sin()])
    }

    fn latitude(self) -> f64 {
        let [x, y, z] = self.0;
        z.atan2(x.hypot(y)).to_degrees()
    }

    fn dot(self, other: Vector) -> f64 {
        let ([a, b, c], [x, y, z]) = (self.0, other.0);
        a * x + b * y + c * z
    }

    fn cross(self, other: Vector) -> Vector {
        let ([a, b, c], [x, y, z]) = (self.0, other.0);
        Vector([b * z - c * y, c * x - a * z, a * y - b * x])
    }

    fn plus(self, other: Vector) -> Vector {
        Vector(std::array::from_fn(|axis| self.0[axis] + other.0[axis]))
    }

    fn minus(self, other: Vector) -> Vector {
        self.plus(other.times(-1.0))
    }

    fn times(self, factor: f64) -> Vector {
        Vector(self.0.map(|component| component * factor))
    }

    fn length(self) -> f64 {
        self.dot(self).sqrt()
    }

    fn unit(self) -> Vector {
        self.times(1.0 / self.length())
    }

    fn is_at(self, other: Vector) -> bool {
        self.minus(other).length() <= TOLERANCE
    }
}

/// An arc that is longer than `TOLERANCE`.
struct Edge {
    from: Vector,
    to: Vector,
    /// The pole around which the edge runs counterclockwise.
    normal: Vector,
}

impl Edge {
    fn new(from: Vector, to: Vector) -> Option<Edge> {
        // The difference keeps the normal of a short edge precise.
        (!from.is_at(to)).then(|| Edge { from, to, normal: from.cross(to.minus(from)).unit() })
    }

    fn contains(&self, point: Vector) -> bool {
        self.normal.dot(point).abs() <= TOLERANCE
            && self.from.cross(point).dot(self.normal) >= -TOLERANCE
            && point.cross(self.to).dot(self.normal) >= -TOLERANCE
            && self.from.plus(self.to).dot(point) > 0.0
    }

    /// Returns a box around the arc, which rises above its chord by at most a quarter of the chord's square.
    fn bounds(&self) -> AABB<[f64; 3]> {
        let (chord, from, to) = (self.to.minus(self.from), self.from.0, self.to.0);
        let margin = chord.dot(chord) / 4.0 + 4.0 * TOLERANCE;
        AABB::from_corners(
            std::array::from_fn(|axis| from[axis].min(to[axis]) - margin),
            std::array::from_fn(|axis| from[axis].max(to[axis]) + margin),
        )
    }

    /// Returns the angle from the start of the edge to a point on it.
    fn angle_to(&self, point: Vector) -> f64 {
        self.from.cross(point).dot(self.normal).atan2(self.from.dot(point))
    }

    fn point_at(&self, angle: f64) -> Vector {
        self.from.times(angle.cos()).plus(self.normal.cross(self.from).times(angle.sin()))
    }

    /// Appends the points at which `other` touches or crosses this edge. An overlap adds its two ends.
    fn find_contacts(&self, other: &Edge, contacts: &mut Vec<Vector>) {
        let (start, end) = (self.normal.dot(other.from), self.normal.dot(other.to));
        if start.min(end) > TOLERANCE || start.max(end) < -TOLERANCE {
            return;
        }
        let crosses_circle = start.abs().min(end.abs()) > TOLERANCE;
        let crossing =
            crosses_circle.then(|| other.from.times(end.abs()).plus(other.to.times(start.abs())).unit());
        contacts.extend([other.from, other.to].into_iter().chain(crossing).filter(|it| self.contains(*it)));
        contacts.extend([self.from, self.to].into_iter().filter(|it| other.contains(*it)));
    }
}

/// The positions of some edges, by their bounds.
struct EdgeTree(RTree<GeomWithData<Rectangle<[f64; 3]>, usize>>);

impl EdgeTree {
    fn new<'a>(edges: impl Iterator<Item = &'a Edge>) -> EdgeTree {
        let entries =
            edges.enumerate().map(|(at, edge)| GeomWithData::new(Rectangle::from_aabb(edge.bounds()), at));
        EdgeTree(RTree::bulk_load(entries.collect()))
    }

    /// Returns the positions of the edges that may touch `edge`.
    fn near(&self, edge: &Edge) -> impl Iterator<Item = usize> {
        self.0.locate_in_envelope_intersecting(edge.bounds()).map(|entry| entry.data)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Location {
    Inside,
    Boundary,
    Outside,
}

/// A closed sequence of edges.
pub(super) struct Ring(Vec<Edge>);

impl Ring {
    fn new(line: &LineString) -> Ring {
        let points = Vec::from_iter(line.coords().map(|point| Vector::from_degrees(*point)));
        Ring(points.windows(2).filter_map(|pair| Edge::new(pair[0], pair[1])).collect())
    }

    /// Returns the area of the side that does not have `point`. That is the sum of the signed triangles
    /// between each edge and the opposite point.
    fn area_without(&self, point: Vector) -> f64 {
        let triangle = |edge: &Edge| {
            let (from, to) = (edge.from.minus(point), edge.to.minus(point));
            2.0 * point.dot(from.cross(to)).atan2(from.dot(to))
        };
        self.0.iter().map(triangle).sum::<f64>().abs()
    }

    fn locate(&self, point: Vector) -> Location {
        if self.0.iter().any(|edge| edge.contains(point)) {
            Location::Boundary
        } else if self.area_without(point) > TAU {
            Location::Inside
        } else {
            Location::Outside
        }
    }

    /// Returns true if the ring has a smaller side, and does not touch itself.
    fn is_simple(&self) -> bool {
        let [first, _, .., last] = &self.0[..] else { return false };
        let is_spike = |edge: &Edge, next: &Edge| edge.contains(next.to) || next.contains(edge.from);
        if self.0.iter().any(|edge| edge.from.plus(edge.to).length() < AMBIGUITY)
            || (self.area_without(first.normal) - TAU).abs() < AMBIGUITY
            || self.0.windows(2).any(|pair| is_spike(&pair[0], &pair[1]))
            || is_spike(last, first)
        {
            return false;
        }
        let mut contacts = Vec::new();
        let tree = (self.0.len() > MAX_SCANNED_EDGES).then(|| EdgeTree::new(self.0.iter()));
        self.0.iter().enumerate().all(|(position, edge)| {
            // The last edge is a neighbor of the first.
            let others = position + 2..self.0.len() - usize::from(position == 0);
            let near = tree.iter().flat_map(|tree| tree.near(edge)).filter(|other| others.contains(other));
            let scanned = if tree.is_some() { 0..0 } else { others.clone() };
            for other in near.chain(scanned) {
                edge.find_contacts(&self.0[other], &mut contacts);
            }
            contacts.is_empty()
        })
    }
}

/// Locates a point in the polygon whose exterior is the first ring.
fn locate(polygon: &[Ring], point: Vector, limit: &Budget) -> Result<Location, Exceeded> {
    for (position, ring) in polygon.iter().enumerate() {
        limit.charge(LOCATION_WORK * ring.0.len())?;
        match (ring.locate(point), position) {
            (Location::Boundary, _) => return Ok(Location::Boundary),
            (Location::Outside, 0) | (Location::Inside, 1..) => return Ok(Location::Outside),
            _ => {}
        }
    }
    Ok(Location::Inside)
}

/// The locations that some rings pass through, relative to a polygon.
#[derive(Default)]
struct Trace {
    has_contact: bool,
    /// Each is the location of a stretch, and not only of a point.
    stretches: Vec<Location>,
}

impl Trace {
    fn new(rings: &[Ring], polygon: &[Ring], limit: &Budget) -> Result<Trace, Exceeded> {
        let (mut trace, mut contacts) = (Trace::default(), Vec::new());
        let others = Vec::from_iter(polygon.iter().flat_map(|ring| &ring.0));
        let mut tree = None;
        if others.len().min(rings.iter().map(|ring| ring.0.len()).sum()) > MAX_SCANNED_EDGES {
            limit.charge(EDGE_WORK * others.len())?;
            tree = Some(EdgeTree::new(others.iter().copied()));
        }
        for (position, edge) in rings.iter().flat_map(|ring| ring.0.iter().enumerate()) {
            if let Some(tree) = &tree {
                limit.charge(EDGE_WORK / 2)?;
                for other in tree.near(edge) {
                    limit.charge(NEAR_PAIR_WORK)?;
                    edge.find_contacts(others[other], &mut contacts);
                }
            } else {
                limit.charge(1 + others.len() / PAIRS_PER_STEP)?;
                for other in &others {
                    edge.find_contacts(other, &mut contacts);
                }
            }
            // An edge without a contact has the location in which the previous edge has ended.
            if position > 0 && contacts.is_empty() {
                continue;
            }
            trace.has_contact |= !contacts.is_empty();
            contacts.extend([edge.from, edge.to]);
            let mut angles = Vec::from_iter(contacts.drain(..).map(|point| edge.angle_to(point)));
            angles.sort_by(f64::total_cmp);
            for ends in angles.windows(2).filter(|ends| ends[1] - ends[0] > 2.0 * TOLERANCE) {
                let location = locate(polygon, edge.point_at(ends[0].midpoint(ends[1])), limit)?;
                if !trace.has(location) {
                    trace.stretches.push(location);
                }
            }
        }
        Ok(trace)
    }

    fn has(&self, location: Location) -> bool {
        self.stretches.contains(&location)
    }
}

/// A point, or a polygon with its exterior as the first ring.
pub(super) enum Figure {
    Point(Vector),
    Polygon(Vec<Ring>),
}

impl Figure {
    /// `geometry` is a point or a polygon, in degrees.
    pub(super) fn new(geometry: &Geometry) -> Figure {
        match geometry {
            Geometry::Point(point) => Figure::Point(Vector::from_degrees(point.0)),
            Geometry::Polygon(polygon) => {
                let rings = std::iter::once(polygon.exterior()).chain(polygon.interiors());
                Figure::Polygon(rings.map(Ring::new).collect())
            }
            _ => unreachable!("a shape is a point or a polygon"),
        }
    }

    fn rings(&self) -> &[Ring] {
        if let Figure::Polygon(rings) = self { rings } else { &[] }
    }

    /// Extends the bounding box of the corners in `geometry` to the whole figure. A figure that reaches the
    /// 180th meridian or a pole gets all longitudes.
    pub(super) fn widen(&self, corners: AABB<[f64; 2]>, geometry: &Geometry) -> AABB<[f64; 2]> {
        let ([west, mut south], [east, mut north]) = (corners.lower(), corners.upper());
        let exterior = self.rings().first();
        for edge in exterior.iter().flat_map(|ring| &ring.0) {
            let top = edge.normal.cross(NORTH.cross(edge.normal)).unit();
            for extreme in [top, top.times(-1.0)].into_iter().filter(|point| edge.contains(*point)) {
                (south, north) = (south.min(extreme.latitude()), north.max(extreme.latitude()));
            }
        }
        let has = |pole: Vector| exterior.is_some_and(|ring| ring.locate(pole) != Location::Outside);
        north = if has(NORTH) { 90.0 } else { north };
        south = if has(NORTH.times(-1.0)) { -90.0 } else { south };
        let longitudes = Vec::from_iter(geometry.exterior_coords_iter().map(|point| point.x));
        let wraps = longitudes.windows(2).any(|pair| (pair[0] - pair[1]).abs() >= 180.0)
            || east.max(-west) >= 180.0
            || north.max(-south) >= 90.0;
        let (west, east) = if wraps { (-180.0, 180.0) } else { (west, east) };
        let margin = MARGIN_DEGREES;
        AABB::from_corners([west - margin, south - margin], [east + margin, north + margin])
    }

    /// Estimates the work of comparing the edges within each ring. Stops counting above `max_steps`.
    pub(super) fn comparison_steps(&self, max_steps: usize) -> usize {
        let mut steps = 0;
        for ring in self.rings() {
            let tree = EdgeTree::new(ring.0.iter());
            for edge in &ring.0 {
                steps += NEAR_PAIR_WORK * tree.near(edge).count();
                if steps > max_steps {
                    return steps;
                }
            }
        }
        steps
    }

    /// Returns true if each ring is simple, and the holes lie apart from each other within the exterior.
    pub(super) fn is_valid(&self, limit: &Budget) -> Result<bool, Exceeded> {
        let rings = self.rings();
        if !rings.iter().all(Ring::is_simple) {
            return Ok(false);
        }
        for hole in 1..rings.len() {
            for other in (0..rings.len()).filter(|other| *other != hole) {
                let expected = if other == 0 { Location::Inside } else { Location::Outside };
                if Trace::new(&rings[hole..=hole], &rings[other..=other], limit)?.stretches != [expected] {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Tests whether this figure has `relation` to `other`.
    pub(super) fn relates(
        &self,
        relation: ShapeRelation,
        other: &Figure,
        limit: &Budget,
    ) -> Result<bool, Exceeded> {
        match relation {
            ShapeRelation::Within => self.is_within(other, limit),
            ShapeRelation::Contains => other.is_within(self, limit),
            ShapeRelation::Intersects => self.intersects(other, limit),
            ShapeRelation::Disjoint => Ok(!self.intersects(other, limit)?),
        }
    }

    fn is_within(&self, other: &Figure, limit: &Budget) -> Result<bool, Exceeded> {
        Ok(match (self, other) {
            (Figure::Point(point), Figure::Point(other)) => point.is_at(*other),
            (Figure::Point(point), Figure::Polygon(rings)) => {
                locate(rings, *point, limit)? == Location::Inside
            }
            (Figure::Polygon(_), Figure::Point(_)) => false,
            (Figure::Polygon(inner), Figure::Polygon(outer)) => {
                let own = Trace::new(inner, outer, limit)?;
                if own.has(Location::Outside) {
                    return Ok(false);
                }
                // A polygon whose rings all lie on the other's boundary is that polygon, or one of its holes.
                let others = Trace::new(outer, inner, limit)?;
                !others.has(Location::Inside) && (own.has(Location::Inside) || !others.has(Location::Outside))
            }
        })
    }

    fn intersects(&self, other: &Figure, limit: &Budget) -> Result<bool, Exceeded> {
        Ok(match (self, other) {
            (Figure::Point(point), Figure::Point(other)) => point.is_at(*other),
            (Figure::Point(point), Figure::Polygon(rings))
            | (Figure::Polygon(rings), Figure::Point(point)) => {
                locate(rings, *point, limit)? != Location::Outside
            }
            (Figure::Polygon(rings), Figure::Polygon(others)) => {
                let own = Trace::new(rings, others, limit)?;
                own.has_contact
                    || own.has(Location::Inside)
                    || Trace::new(others, rings, limit)?.has(Location::Inside)
            }
        })
    }
}
