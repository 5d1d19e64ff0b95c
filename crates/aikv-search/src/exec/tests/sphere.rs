//! SPHERICAL shapes.

use aikv_sys::util::rng::{Rng, test_seed};

use super::*;
use crate::index::ShapeError;
use crate::index::shape::Shape;
use crate::query::ShapeRelation::{Contains, Disjoint, Intersects, Within};

const SHAPES: [(&str, &str); 6] = [
    ("fiji", "POLYGON((176 -20, -178 -20, -178 -15, 176 -15, 176 -20))"),
    ("usa", "POLYGON((-125 25, -125 49, -67 49, -67 25, -125 25))"),
    ("arctic", "POLYGON((0 80, 90 80, 180 80, -90 80, 0 80))"),
    ("band", "POLYGON((-100 -5, 0 -5, 100 -5, 100 5, 0 5, -100 5), (20 -1, 20 1, 30 1, 30 -1))"),
    ("desk", "POLYGON((13 52, 13.00001 52, 13.00001 52.00001, 13 52.00001))"),
    ("dateline", "POINT(-180 40)"),
];

fn world() -> Db {
    let mut db = Db::new(vec![Field::new(b"s", FieldKind::GeoShape(CoordinateSystem::Spherical))]);
    for (key, shape) in SHAPES {
        db.set(key, &[("s", shape)]);
    }
    db
}

fn request(db: &Db, relation: &str, shape: &str) -> Request {
    db.request_with(&format!("@s:[{relation} $p]"), shape.as_bytes())
}

#[test]
fn edges_are_great_circles_and_enclose_the_smaller_side() {
    let db = world();
    for (relation, shape, expected) in [
        ("CONTAINS", "POINT(178 -18)", "fiji"),
        ("CONTAINS", "POINT(-179 -18)", "fiji"),
        ("CONTAINS", "POINT(31 -18)", ""),
        ("CONTAINS", "POINT(-96 52)", "usa"),
        ("CONTAINS", "POINT(-96 27)", ""),
        ("CONTAINS", "POINT(77 90)", "arctic"),
        ("CONTAINS", "POINT(45 81)", ""),
        ("CONTAINS", "POINT(95 0)", "band"),
        ("CONTAINS", "POINT(25 0)", ""),
        ("CONTAINS", "POINT(13.000005 52.000005)", "desk"),
        ("CONTAINS", "POINT(180 40)", "dateline"),
        ("CONTAINS", "POINT(176 -17)", ""),
        ("INTERSECTS", "POINT(176 -17)", "fiji"),
        ("CONTAINS", "POLYGON((176 -18, -179 -18, -179 -17, 176 -17))", "fiji"),
        ("CONTAINS", "POLYGON((20 -1, 20 1, 30 1, 30 -1))", ""),
        ("CONTAINS", "POLYGON((10 -2, 10 2, 40 2, 40 -2))", ""),
        ("WITHIN", "POLYGON((170 -30, -170 -30, -170 50, 170 50))", "fiji dateline"),
        ("INTERSECTS", "POLYGON((-97 51, -95 51, -95 89, -97 89))", "usa arctic"),
        ("DISJOINT", "POLYGON((-97 51, -95 51, -95 89, -97 89))", "fiji band desk dateline"),
    ] {
        assert_eq!(db.ranked(request(&db, relation, shape)), expected, "{relation} {shape}");
    }
    for (key, shape) in SHAPES {
        assert_eq!(db.ranked(request(&db, "WITHIN", shape)), key);
    }
}

#[test]
fn longitudes_continue_beyond_the_180th_meridian() {
    let mut db = world();
    db.set("border", &[("s", "POLYGON((179 70, 180.00000000000006 70, 180.00000000000006 71, 179 71))")]);
    db.set("samoa", &[("s", "POINT(188 -14)")]);
    for (relation, shape, expected) in [
        ("CONTAINS", "POINT(179.5 70.5)", "border"),
        ("CONTAINS", "POINT(181 -18)", "fiji"),
        ("CONTAINS", "POINT(-182 -18)", "fiji"),
        ("CONTAINS", "POINT(540 40)", "dateline"),
        ("CONTAINS", "POINT(-816 52)", "usa"),
        ("CONTAINS", "POINT(-172 -14)", "samoa"),
        ("WITHIN", "POLYGON((170 -30, 190 -30, 190 0, 170 0))", "fiji samoa"),
        ("WITHIN", "POLYGON((-190 -30, -170 -30, -170 0, -190 0))", "fiji samoa"),
        ("WITHIN", "POLYGON((372 51, 374 51, 374 53, 372 53))", "desk"),
    ] {
        assert_eq!(db.ranked(request(&db, relation, shape)), expected, "{relation} {shape}");
    }
    for shape in ["POINT(inf 0)", "POINT(nan 0)", "POINT(0 91)"] {
        let error = Shape::parse(shape.as_bytes(), CoordinateSystem::Spherical).err();
        assert_eq!(error, Some(ShapeError::Coordinate), "{shape}");
    }
}

#[test]
fn polygon_without_a_definite_inside_is_invalid() {
    let db = world();
    for shape in [
        "POLYGON((-180 -90, 180 -90, 180 90, -180 90))",
        "POLYGON((0 0, 180 0, 90 45))",
        "POLYGON((0 0, 120 0, -120 0))",
        "POLYGON((0 0, 2 2, 0 2, 2 0))",
        "POLYGON((0 0, 1 0, 2 0))",
        "POLYGON((0 0))",
        "POLYGON((0 0, 0 2, 2 2, 2 0), (5 5, 5 6, 6 6))",
    ] {
        assert_eq!(db.error(request(&db, "WITHIN", shape)), ExecError::Shape(ShapeError::Invalid), "{shape}");
    }
}

/// Seen from the center of the sphere, a straight line on a tangent plane is a great circle.
#[test]
fn relations_agree_with_those_in_a_tangent_plane() {
    let mut rng = Rng::from_seed(test_seed());
    let mut random_pair = || {
        let points = Vec::from_iter((0..1 + rng.below(5)).map(|_| [(); 2].map(|()| rng.below(4) as f64)));
        let parse = |system, project: fn([f64; 2]) -> [f64; 2]| {
            let texts = points.iter().map(|point| project(*point)).map(|[x, y]| format!("{x} {y}"));
            let text = Vec::from_iter(texts).join(",");
            let text =
                if points.len() == 1 { format!("POINT({text})") } else { format!("POLYGON(({text}))") };
            Shape::parse(text.as_bytes(), system).unwrap()
        };
        // The plane touches the sphere at the north pole, which is a point of the grid.
        let onto_sphere = |[x, y]: [f64; 2]| {
            [(y - 1.0).atan2(x - 2.0), 1f64.atan2((x - 2.0).hypot(y - 1.0))].map(f64::to_degrees)
        };
        (
            parse(CoordinateSystem::Flat, |point| point),
            parse(CoordinateSystem::Spherical, onto_sphere),
            points,
        )
    };
    let shapes = std::iter::repeat_with(&mut random_pair).filter(|(_, sphere, _)| sphere.validate().is_ok());
    let (shapes, work) = (Vec::from_iter(shapes.take(60)), Budget::unlimited());
    for (flat, sphere, points) in &shapes {
        assert_eq!(flat.validate(), Ok(()), "{points:?}");
        for (other_flat, other_sphere, other_points) in &shapes {
            for relation in [Within, Contains, Intersects, Disjoint] {
                assert_eq!(
                    sphere.relates(relation, other_sphere, usize::MAX, &work),
                    flat.relates(relation, other_flat, usize::MAX, &work),
                    "{points:?} {relation:?} {other_points:?}"
                );
            }
        }
    }
}
