//! Polygons for GEOSEARCH BYPOLYGON. Edges are straight lines in longitude and latitude, not great circles. A
//! polygon may cross the antimeridian.

use aikv_sys::util::geohash::{Point, Shape, distance};

/// Maximum number of vertices, which bounds the cost of a search.
pub(crate) const MAX_VERTICES: usize = 10_000;
/// Number of vertices that are exempt from the request budget each time a point is tested against the
/// polygon. Testing this many vertices costs about as much as finding the point in the sorted set.
const FREE_VERTICES: usize = 64;
/// Vertices that are tested in one step of the request budget.
const VERTICES_PER_STEP: usize = 4;

/// An upper bound for the distance between any two points.
const HALF_CIRCUMFERENCE_METERS: f64 = 20_038_000.0;

/// A search area with at least three vertices.
#[derive(Clone, Debug)]
pub(crate) struct Polygon {
    vertices: Vec<Point>,
    /// The centroid of the vertices on the sphere.
    pub(crate) center: Point,
    /// Halfway between the westernmost and the easternmost vertex.
    middle_longitude: f64,
}

/// Shifts `longitude` by full turns to within 180 degrees of `other`.
fn unwrap_longitude(longitude: f64, other: f64) -> f64 {
    let turns = ((longitude - other) / 360.0).round();
    longitude - 360.0 * turns
}

impl Polygon {
    /// Creates a polygon from its vertices, in order.
    pub(crate) fn new(mut vertices: Vec<Point>) -> Polygon {
        let center = centroid(&vertices);
        // Shift each longitude to within 180 degrees of the previous vertex, so that each edge takes the
        // short way around the globe. The first vertex cannot serve as the reference for all others, because
        // the polygon may be wider than 180 degrees.
        let mut previous = vertices[0].longitude;
        for vertex in &mut vertices {
            vertex.longitude = unwrap_longitude(vertex.longitude, previous);
            previous = vertex.longitude;
        }
        let (west, east) = spread(&vertices, |vertex| vertex.longitude);
        Polygon { vertices, center, middle_longitude: (west + east) / 2.0 }
    }

    /// Returns the work to charge for each call of [`Polygon::contains`].
    pub(crate) fn excess_steps(&self) -> usize {
        self.vertices.len().saturating_sub(FREE_VERTICES) / VERTICES_PER_STEP
    }

    /// Returns true if the point is inside. A point on an edge shared by two polygons is inside at most one
    /// of them.
    pub(crate) fn contains(&self, point: Point) -> bool {
        let (x, y) = (unwrap_longitude(point.longitude, self.middle_longitude), point.latitude);
        let mut inside = false;
        let mut previous = &self.vertices[self.vertices.len() - 1];
        for vertex in &self.vertices {
            let crosses = (vertex.latitude > y) != (previous.latitude > y);
            if crosses {
                let part = (y - vertex.latitude) / (previous.latitude - vertex.latitude);
                inside ^= x < vertex.longitude + part * (previous.longitude - vertex.longitude);
            }
            previous = vertex;
        }
        inside
    }

    /// Returns a circle that encloses the polygon, and the center of that circle.
    pub(crate) fn bounding_circle(&self) -> (Shape, Point) {
        let (west, east) = spread(&self.vertices, |vertex| vertex.longitude);
        let (south, north) = spread(&self.vertices, |vertex| vertex.latitude);
        let middle =
            Point { longitude: unwrap_longitude((west + east) / 2.0, 0.0), latitude: (south + north) / 2.0 };
        // Find the point of the bounding box that is farthest from `middle`. The candidates are the corners,
        // the midpoints of the edges, and the points where the east and west edges come closest to the
        // equator.
        let widest = 0.0f64.clamp(south, north);
        let far = [south, north, widest, middle.latitude].into_iter().flat_map(|latitude| {
            [west, east, (west + east) / 2.0].map(|longitude| Point { longitude, latitude })
        });
        let radius = far.map(|point| distance(middle, point)).fold(0.0, f64::max);
        // If the east and west edges are more than 90 degrees from `middle`, the farthest point may lie
        // between those candidates. Search the whole globe in that case.
        let radius = if east - west > 180.0 { HALF_CIRCUMFERENCE_METERS } else { radius };
        (Shape::Circle { radius }, middle)
    }
}

/// Returns the lowest and the highest value of one coordinate.
fn spread(points: &[Point], coordinate: fn(&Point) -> f64) -> (f64, f64) {
    points
        .iter()
        .map(coordinate)
        .fold((f64::MAX, f64::MIN), |(low, high), value| (low.min(value), high.max(value)))
}

/// Returns the spherical centroid: the direction of the sum of the points' unit vectors.
fn centroid(points: &[Point]) -> Point {
    let (mut x, mut y, mut z) = (0.0, 0.0, 0.0);
    for point in points {
        let (longitude, latitude) = (point.longitude.to_radians(), point.latitude.to_radians());
        x += latitude.cos() * longitude.cos();
        y += latitude.cos() * longitude.sin();
        z += latitude.sin();
    }
    Point { longitude: y.atan2(x).to_degrees(), latitude: z.atan2(x.hypot(y)).to_degrees() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(longitude: f64, latitude: f64) -> Point {
        Point { longitude, latitude }
    }

    #[test]
    fn contains_handles_concave_and_antimeridian_polygons() {
        let concave =
            Polygon::new(vec![at(0.0, 0.0), at(10.0, 0.0), at(10.0, 10.0), at(5.0, 5.0), at(0.0, 10.0)]);
        assert!(concave.contains(at(5.0, 4.9)) && !concave.contains(at(5.0, 5.1)));
        assert!(concave.contains(at(9.0, 8.0)) && !concave.contains(at(-1.0, 5.0)));
        let date_line =
            Polygon::new(vec![at(170.0, -10.0), at(-170.0, -10.0), at(-170.0, 10.0), at(170.0, 10.0)]);
        assert!(date_line.contains(at(179.0, 0.0)) && date_line.contains(at(-179.0, 0.0)));
        assert!(!date_line.contains(at(0.0, 0.0)));
        let (Shape::Circle { radius }, middle) = date_line.bounding_circle() else { panic!("a circle") };
        assert!(
            (middle.longitude.abs() - 180.0).abs() < 1e-9 && radius > 1_500_000.0 && radius < 1_600_000.0
        );
    }
}
