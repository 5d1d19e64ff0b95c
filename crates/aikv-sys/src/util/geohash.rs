//! Geohash encoding and distance calculations for the geo commands and geo fields.
//!
//! A point is stored as a sorted set score. The score is a 52-bit geohash that interleaves the bits of
//! latitude and longitude, so the points in one grid cell form a contiguous score range. Floating-point
//! operations run in the same order as in Redis, so that results are bit-identical.
//!
//! Distances are great-circle distances on a sphere (haversine formula). Coordinates are limited to the range
//! of Web Mercator (EPSG:3857), which excludes the poles.

use std::f64::consts::PI;

/// Number of bits per coordinate in a score.
pub(crate) const MAX_STEPS: u32 = 26;
/// Maximum longitude in degrees.
pub const LONGITUDE_MAX: f64 = 180.0;
/// Maximum latitude of Web Mercator in degrees.
pub const LATITUDE_MAX: f64 = 85.051_128_78;

/// Radius of the Earth in meters, as used by Redis.
const EARTH_RADIUS: f64 = 6_372_797.560_856;
/// Half the width of the Web Mercator map in meters.
const MERCATOR_HALF_WIDTH: f64 = 20_037_726.37;
/// Above this latitude, in degrees, cells are much narrower than at the equator, so a search uses a coarser
/// grid. Above `NARROWER`, the grid is coarser still.
const NARROW: f64 = 66.0;
const NARROWER: f64 = 80.0;
const DEGREE: f64 = PI / 180.0;

/// A position on Earth, in degrees.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Point {
    /// West is negative.
    pub longitude: f64,
    /// South is negative.
    pub latitude: f64,
}

/// An interval of degrees.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Interval {
    min: f64,
    max: f64,
}

/// The coordinate ranges that are divided into geohash cells.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Grid {
    longitude: Interval,
    latitude: Interval,
}

/// The grid for scores, limited to Web Mercator latitudes.
pub(crate) const MERCATOR: Grid = Grid {
    longitude: Interval { min: -LONGITUDE_MAX, max: LONGITUDE_MAX },
    latitude: Interval { min: -LATITUDE_MAX, max: LATITUDE_MAX },
};
/// The grid for standard geohash strings, which includes the poles.
pub(crate) const GLOBE: Grid = Grid {
    longitude: Interval { min: -LONGITUDE_MAX, max: LONGITUDE_MAX },
    latitude: Interval { min: -90.0, max: 90.0 },
};

/// A geohash cell in a grid with `2^steps` divisions per axis.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cell {
    /// The interleaved bits: latitude in even positions and longitude in odd positions.
    pub(crate) bits: u64,
    /// Number of bits per coordinate.
    pub(crate) steps: u32,
}

/// Spreads 32 bits over the even bit positions.
fn spread(half: u32) -> u64 {
    let mut bits = u64::from(half);
    for (shift, mask) in [
        (16, 0x0000_ffff_0000_ffff),
        (8, 0x00ff_00ff_00ff_00ff),
        (4, 0x0f0f_0f0f_0f0f_0f0f),
        (2, 0x3333_3333_3333_3333),
        (1, 0x5555_5555_5555_5555),
    ] {
        bits = (bits | bits << shift) & mask;
    }
    bits
}

/// The inverse of [`spread`].
fn compact(bits: u64) -> u32 {
    let mut half = bits & 0x5555_5555_5555_5555;
    for (shift, mask) in [
        (1, 0x3333_3333_3333_3333),
        (2, 0x0f0f_0f0f_0f0f_0f0f),
        (4, 0x00ff_00ff_00ff_00ff),
        (8, 0x0000_ffff_0000_ffff),
        (16, 0x0000_0000_ffff_ffff),
    ] {
        half = (half | half >> shift) & mask;
    }
    half as u32
}

impl Interval {
    /// Splits the interval into `2^steps` equal divisions, and returns the index of the division that
    /// contains `degrees`.
    fn division_index(self, degrees: f64, steps: u32) -> u32 {
        let offset = (degrees - self.min) / (self.max - self.min);
        (offset * (1u64 << steps) as f64) as u32
    }

    /// Returns the interval of the division with the given index.
    fn division(self, part: u32, steps: u32) -> Interval {
        let (scale, parts) = (self.max - self.min, (1u64 << steps) as f64);
        let edge = |part: u32| self.min + (f64::from(part) / parts) * scale;
        Interval { min: edge(part), max: edge(part.wrapping_add(1)) }
    }

    fn midpoint(self) -> f64 {
        (self.min + self.max) / 2.0
    }
}

impl Grid {
    /// Returns the cell that contains a point.
    pub(crate) fn cell(&self, point: Point, steps: u32) -> Cell {
        let latitude = self.latitude.division_index(point.latitude, steps);
        Cell::join(latitude, self.longitude.division_index(point.longitude, steps), steps)
    }

    /// Returns the longitude and latitude intervals of a cell.
    fn area(&self, cell: Cell) -> (Interval, Interval) {
        let (latitude, longitude) = cell.split();
        (self.longitude.division(longitude, cell.steps), self.latitude.division(latitude, cell.steps))
    }
}

impl Cell {
    fn join(latitude: u32, longitude: u32, steps: u32) -> Cell {
        Cell { bits: spread(latitude) | spread(longitude) << 1, steps }
    }

    fn split(self) -> (u32, u32) {
        (compact(self.bits), compact(self.bits >> 1))
    }

    /// Returns the cell at the given offset to the north and east, wrapping around at the edges.
    fn neighbor(self, north: i32, east: i32) -> Cell {
        let (latitude, longitude) = self.split();
        let mask = ((1u64 << self.steps) - 1) as u32;
        let go = |from: u32, by: i32| if by == 0 { from } else { from.wrapping_add_signed(by) & mask };
        Cell::join(go(latitude, north), go(longitude, east), self.steps)
    }

    /// Returns the half-open range of the scores of the points in this cell.
    pub fn scores(self) -> (f64, f64) {
        let shift = 2 * (MAX_STEPS - self.steps);
        ((self.bits << shift) as f64, ((self.bits + 1) << shift) as f64)
    }
}

/// Encodes a point as a sorted set score.
pub fn score(point: Point) -> f64 {
    MERCATOR.cell(point, MAX_STEPS).scores().0
}

/// Decodes a score to the center of its cell. Every number decodes to some point.
pub fn point(score: f64) -> Point {
    // Convert as C does on x86-64: negative numbers wrap to two's complement, and numbers that are too large
    // for a `u64` become 0.
    let bits = match score {
        _ if score < i64::MAX as f64 => score as i64 as u64,
        _ if score < u64::MAX as f64 => score as u64,
        _ => 0,
    };
    let (longitude, latitude) = MERCATOR.area(Cell { bits, steps: MAX_STEPS });
    Point {
        longitude: longitude.midpoint().clamp(-LONGITUDE_MAX, LONGITUDE_MAX),
        latitude: latitude.midpoint().clamp(-LATITUDE_MAX, LATITUDE_MAX),
    }
}

/// Returns the standard 11-character geohash string of a point. The last character is always `0`.
pub fn text(point: Point) -> [u8; 11] {
    const ALPHABET: &[u8; 32] = b"0123456789bcdefghjkmnpqrstuvwxyz";
    let bits = GLOBE.cell(point, MAX_STEPS).bits;
    let digit = |i: usize| if i < 10 { bits >> (52 - 5 * (i + 1)) & 31 } else { 0 };
    std::array::from_fn(|i| ALPHABET[digit(i) as usize])
}

fn meridian_distance(a: f64, b: f64) -> f64 {
    EARTH_RADIUS * (b * DEGREE - a * DEGREE).abs()
}

/// Returns the distance between two points in meters.
pub fn distance(a: Point, b: Point) -> f64 {
    let v = ((b.longitude * DEGREE - a.longitude * DEGREE) / 2.0).sin();
    if v == 0.0 {
        return meridian_distance(a.latitude, b.latitude);
    }
    let (from, to) = (a.latitude * DEGREE, b.latitude * DEGREE);
    let u = ((to - from) / 2.0).sin();
    let h = u * u + from.cos() * to.cos() * v * v;
    // For antipodal points, rounding can push the value above 1.
    2.0 * EARTH_RADIUS * h.sqrt().min(1.0).asin()
}

/// A search area around a center point. Lengths are in meters.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Shape {
    /// The area of `GEOSEARCH BYRADIUS`.
    Circle {
        /// The greatest distance from the center.
        radius: f64,
    },
    /// A rectangle aligned with meridians and parallels.
    Rectangle {
        /// The east-west extent.
        width: f64,
        /// The north-south extent.
        height: f64,
    },
}

impl Shape {
    /// Returns the distance of a point from the center, or `None` if the point is outside the shape.
    pub fn distance_inside(self, center: Point, pos: Point) -> Option<f64> {
        match self {
            Shape::Circle { radius } => {
                let distance = distance(center, pos);
                (distance <= radius).then_some(distance)
            }
            Shape::Rectangle { width, height } => {
                let on_center_meridian = Point { longitude: center.longitude, ..pos };
                let outside = meridian_distance(pos.latitude, center.latitude) > height / 2.0
                    || distance(pos, on_center_meridian) > width / 2.0;
                (!outside).then(|| distance(center, pos))
            }
        }
    }

    /// Returns half the width and half the height.
    fn halves(self) -> (f64, f64) {
        match self {
            Shape::Circle { radius } => (radius, radius),
            Shape::Rectangle { width, height } => (width / 2.0, height / 2.0),
        }
    }

    /// Returns the distance from the center to the farthest point of the shape.
    fn max_radius(self) -> f64 {
        match self {
            Shape::Circle { radius } => radius,
            Shape::Rectangle { .. } => {
                let (x, y) = self.halves();
                (x * x + y * y).sqrt()
            }
        }
    }

    /// Returns the longitude and latitude intervals of the bounding box.
    fn bounds(self, center: Point) -> (Interval, Interval) {
        let (width, height) = self.halves();
        let half_height_deg = height / EARTH_RADIUS / DEGREE;
        // The shape spans the most degrees of longitude at the edge farther from the equator.
        let edge = if center.latitude < 0.0 {
            center.latitude - half_height_deg
        } else {
            center.latitude + half_height_deg
        };
        let half_width_deg = width / EARTH_RADIUS / (edge * DEGREE).cos() / DEGREE;
        (
            Interval { min: center.longitude - half_width_deg, max: center.longitude + half_width_deg },
            Interval { min: center.latitude - half_height_deg, max: center.latitude + half_height_deg },
        )
    }
}

/// Returns the number of steps (bits per coordinate) at which a cell is about as large as the radius, like
/// `geohashEstimateStepsByRadius` in Redis.
fn estimate_steps(radius_m: f64, latitude: f64) -> u32 {
    if radius_m == 0.0 {
        return MAX_STEPS;
    }
    let (mut radius_m, mut steps) = (radius_m, 1i32);
    while radius_m < MERCATOR_HALF_WIDTH {
        radius_m *= 2.0;
        steps += 1;
    }
    // Make the grid two steps coarser, so that the radius usually fits within the neighboring cells.
    steps -= 2 + i32::from(latitude.abs() > NARROW) + i32::from(latitude.abs() > NARROWER);
    steps.clamp(1, MAX_STEPS as i32) as u32
}

/// The (north, east) offsets of the center cell and its neighbors, in search order.
const NEIGHBOR_OFFSETS: [(i32, i32); 9] =
    [(0, 0), (1, 0), (-1, 0), (0, 1), (0, -1), (1, 1), (1, -1), (-1, 1), (-1, -1)];

/// Returns the cells that a shape may intersect, in the order that Redis searches them. There are at most
/// nine. With a very coarse grid, a cell can appear twice.
pub fn cells(shape: Shape, center: Point) -> Vec<Cell> {
    let (longitudes, latitudes) = shape.bounds(center);
    let mut steps = estimate_steps(shape.max_radius(), center.latitude);
    let mut cell = MERCATOR.cell(center, steps);
    let area = |north, east| MERCATOR.area(cell.neighbor(north, east));
    let too_small = area(1, 0).1.max < latitudes.max
        || area(-1, 0).1.min > latitudes.min
        || area(0, 1).0.max < longitudes.max
        || area(0, -1).0.min > longitudes.min;
    if steps > 1 && too_small {
        steps -= 1;
        cell = MERCATOR.cell(center, steps);
    }
    let (cell_longitudes, cell_latitudes) = MERCATOR.area(cell);
    let is_useless = |(north, east): (i32, i32)| {
        steps >= 2
            && ((north < 0 && cell_latitudes.min < latitudes.min)
                || (north > 0 && cell_latitudes.max > latitudes.max)
                || (east < 0 && cell_longitudes.min < longitudes.min)
                || (east > 0 && cell_longitudes.max > longitudes.max))
    };
    let mut found = vec![cell];
    for offset in NEIGHBOR_OFFSETS.into_iter().skip(1).filter(|offset| !is_useless(*offset)) {
        let neighbor = cell.neighbor(offset.0, offset.1);
        // Skip a duplicate caused by wraparound. As in Redis, a duplicate of the center cell is kept.
        if found.len() > 1 && found.last() == Some(&neighbor) {
            continue;
        }
        found.push(neighbor);
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::rng::Rng;

    const PALERMO: Point = Point { longitude: 13.361389, latitude: 38.115556 };
    const CATANIA: Point = Point { longitude: 15.087269, latitude: 37.502669 };

    #[test]
    fn known_points_match_redis() {
        assert_eq!(score(PALERMO), 3_479_099_956_230_698.0);
        assert_eq!(score(CATANIA), 3_479_447_370_796_909.0);
        assert_eq!(&text(point(score(PALERMO))), b"sqc8b49rny0");
        assert_eq!(&text(point(score(CATANIA))), b"sqdtr74hyu0");
        let apart = distance(point(score(PALERMO)), point(score(CATANIA)));
        assert!((apart - 166_274.151_6).abs() < 0.001, "{apart}");
    }

    #[test]
    fn score_round_trips_to_nearby_point() {
        let mut rng = Rng::from_seed(5);
        for _ in 0..10_000 {
            let pos = Point {
                longitude: (rng.next_f64() - 0.5) * 360.0,
                latitude: (rng.next_f64() - 0.5) * 2.0 * LATITUDE_MAX,
            };
            let again = point(score(pos));
            assert!((again.longitude - pos.longitude).abs() < 1e-5, "{pos:?} {again:?}");
            assert!((again.latitude - pos.latitude).abs() < 1e-5, "{pos:?} {again:?}");
            assert_eq!(score(again), score(pos));
        }
    }

    #[test]
    fn search_cells_cover_every_point_in_shape() {
        let mut rng = Rng::from_seed(6);
        let mut inside = 0;
        while inside < 5_000 {
            let center =
                Point { longitude: (rng.next_f64() - 0.5) * 300.0, latitude: (rng.next_f64() - 0.5) * 120.0 };
            let radius_m = 10f64.powf(rng.next_f64() * 5.0 + 1.0);
            let shape = if rng.below(2) == 0 {
                Shape::Circle { radius: radius_m }
            } else {
                Shape::Rectangle { width: radius_m, height: radius_m * (rng.next_f64() + 0.5) }
            };
            let degrees = radius_m / 100_000.0;
            let pos = Point {
                longitude: center.longitude + (rng.next_f64() - 0.5) * degrees,
                latitude: center.latitude + (rng.next_f64() - 0.5) * degrees,
            };
            if pos.longitude.abs() > 180.0 || shape.distance_inside(center, pos).is_none() {
                continue;
            }
            inside += 1;
            let score = score(pos);
            let covered = cells(shape, center).iter().any(|cell| {
                let (from, to) = cell.scores();
                (from..to).contains(&score)
            });
            assert!(covered, "{shape:?} around {center:?}: {pos:?}");
        }
    }

    #[test]
    fn neighbor_wraps_around_antimeridian() {
        let cell = MERCATOR.cell(Point { longitude: 179.99, latitude: 0.1 }, 5);
        let east = cell.neighbor(0, 1);
        assert_eq!(MERCATOR.area(east).0.min, -180.0);
        assert_eq!(east.neighbor(0, -1), cell);
    }

    #[test]
    fn compact_takes_the_even_bits() {
        let mut rng = Rng::from_seed(crate::util::rng::test_seed());
        for bits in (0..1000).map(|_| rng.next_u64()) {
            assert_eq!(compact(bits), (0..32).fold(0, |half, i| half | ((bits >> (2 * i)) as u32 & 1) << i));
        }
    }
}
