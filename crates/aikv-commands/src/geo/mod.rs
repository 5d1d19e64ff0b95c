//! GEOADD, GEODIST, GEOHASH, GEOPOS and helpers shared by the geo commands. A geospatial index is a sorted
//! set whose scores are geohashes.

pub(crate) mod polygon;
pub(crate) mod search;

use crate::zset::{ZaddOptions, add};
use aikv_db::command::args::{float, is_keyword};
use aikv_db::command::error::{self, CmdError, CmdResult};
use aikv_db::command::spec::{Acl, Flags, READS_KEY, SPEC, Spec, WRITE_DENYOOM, access, key};
use aikv_db::command::{Ctx, DataFn, Outcome, Propagate, check_type};
use aikv_db::resp::{OwnedArgs, Reply};
use aikv_db::value::{ValueType, zset};
use aikv_sys::util::geohash::{self, LATITUDE_MAX, LONGITUDE_MAX, Point};
use aikv_sys::util::num;

/// Spec defaults for geo commands.
pub(super) const GEO: Spec = Spec { group: "geo", acl: Acl::GEO, since: "3.2.0", ..SPEC };

const PER_MEMBER: &str = "O(1) for each requested member.";
const READ: Spec = Spec {
    arity: -2,
    flags: Flags::READONLY,
    keys: READS_KEY,
    complexity: PER_MEMBER,
    usage: "key [member [member ...]]",
    ..GEO
};

pub(crate) const COMMANDS: &[(Spec, DataFn)] = &[
    (
        Spec {
            name: "geoadd",
            arity: -5,
            flags: WRITE_DENYOOM,
            keys: &[key(1, access::RW | access::UPDATE)],
            summary: "Adds members with their coordinates to a geospatial index.",
            complexity: "O(log(N)) for each added member, where N is the size of the sorted set.",
            usage: "key [NX | XX] [CH] longitude latitude member [longitude latitude member ...]",
            history: &[("6.2.0", "Added the `CH`, `NX` and `XX` options.")],
            ..GEO
        },
        geoadd,
    ),
    (
        Spec {
            name: "geodist",
            arity: -4,
            summary: "Returns the distance between two members.",
            complexity: "O(1)",
            usage: "key member1 member2 [M | KM | FT | MI]",
            ..READ
        },
        geodist,
    ),
    (Spec { name: "geohash", summary: "Returns the geohash strings of members.", ..READ }, geohash),
    (Spec { name: "geopos", summary: "Returns the longitude and latitude of members.", ..READ }, geopos),
];

const BAD_UNIT: CmdError = CmdError::new("ERR unsupported unit provided. please use M, KM, FT, MI");
/// Unit names and their lengths in meters.
const UNITS: [(&str, f64); 4] = [("m", 1.0), ("km", 1000.0), ("ft", 0.3048), ("mi", 1609.34)];
/// Number of decimal digits of distances in replies.
const DISTANCE_DECIMALS: u32 = 4;

/// Parses a unit name and returns its length in meters.
pub(super) fn parse_unit(keyword: &[u8]) -> Result<f64, CmdError> {
    UNITS.iter().find(|(name, _)| is_keyword(keyword, name)).map(|(_, meters)| *meters).ok_or(BAD_UNIT)
}

/// Parses a longitude and a latitude and checks their ranges.
pub(super) fn parse_point(longitude: &[u8], latitude: &[u8]) -> Result<Point, CmdError> {
    let (longitude, latitude) = (float(longitude)?, float(latitude)?);
    if longitude.abs() > LONGITUDE_MAX || latitude.abs() > LATITUDE_MAX {
        let text = format!("ERR invalid longitude,latitude pair {longitude:.6},{latitude:.6}");
        return Err(CmdError::text(text));
    }
    Ok(Point { longitude, latitude })
}

pub(super) fn reply_distance(reply: &mut Reply, distance: f64) {
    let mut text = Vec::new();
    num::push_fixed(&mut text, distance, DISTANCE_DECIMALS);
    reply.bulk(&text);
}

/// Writes a point as an array of longitude and latitude.
pub(super) fn reply_point(reply: &mut Reply, point: Point) {
    reply.array(2);
    reply.double(point.longitude);
    reply.double(point.latitude);
}

fn geoadd(ctx: &mut Ctx<'_>) -> CmdResult {
    let args = ctx.args;
    let keywords = ["nx", "xx", "ch"];
    let mut options = Vec::new();
    while let Some(keyword) =
        args.try_get(2 + options.len()).and_then(|arg| keywords.iter().find(|w| is_keyword(arg, w)))
    {
        options.push(*keyword);
    }
    let first = 2 + options.len();
    let remaining = args.len() - first;
    if !remaining.is_multiple_of(3) || (options.contains(&"nx") && options.contains(&"xx")) {
        return Err(error::SYNTAX);
    }
    let scores = (0..remaining / 3).map(|i| {
        let at = first + 3 * i;
        Ok(geohash::score(parse_point(args.get(at), args.get(at + 1))?))
    });
    let scores: Vec<f64> = scores.collect::<Result<_, CmdError>>()?;
    if scores.is_empty() {
        return Err(error::SYNTAX);
    }
    if ctx.is_propagating() {
        // Propagate as ZADD with the computed scores.
        let mut zadd = OwnedArgs::from_slices(&[b"zadd"]);
        for i in 1..first {
            zadd.push(args.get(i));
        }
        for (i, score) in scores.iter().enumerate() {
            let mut text = Vec::new();
            num::push_f64(&mut text, *score);
            zadd.push(&text);
            zadd.push(args.get(first + 3 * i + 2));
        }
        ctx.propagate = Propagate::As(vec![zadd]);
    }
    add(ctx, ZaddOptions::from_keywords(&options), &scores, |i| args.get(first + 3 * i + 2))
}

/// Replies with an array that has one element per requested member. The closure writes each element and
/// receives `None` for a missing member.
fn reply_per_member(ctx: &mut Ctx<'_>, write: impl Fn(&mut Reply, Option<Point>)) -> CmdResult {
    let entry = check_type(ctx.ks.read(ctx.db, ctx.key(1)), ValueType::Zset)?;
    let view = entry.as_ref().map(|entry| zset::view(entry));
    ctx.reply.array(ctx.args.len() - 2);
    for i in 2..ctx.args.len() {
        let score = view.and_then(|view| view.score(ctx.args.get(i)));
        write(ctx.reply, score.map(geohash::point));
    }
    Ok(Outcome::Done)
}

fn geohash(ctx: &mut Ctx<'_>) -> CmdResult {
    reply_per_member(ctx, |reply, point| match point {
        Some(point) => reply.bulk(&geohash::text(point)),
        None => reply.null(),
    })
}

fn geopos(ctx: &mut Ctx<'_>) -> CmdResult {
    reply_per_member(ctx, |reply, point| match point {
        Some(point) => reply_point(reply, point),
        None => reply.null_array(),
    })
}

fn geodist(ctx: &mut Ctx<'_>) -> CmdResult {
    let meters = match ctx.args.len() {
        4 => 1.0,
        5 => parse_unit(ctx.args.get(4))?,
        _ => return Err(error::SYNTAX),
    };
    let entry = check_type(ctx.ks.read(ctx.db, ctx.key(1)), ValueType::Zset)?;
    let points = entry.and_then(|entry| {
        let view = zset::view(&entry);
        let point_of = |i| view.score(ctx.args.get(i)).map(geohash::point);
        Some((point_of(2)?, point_of(3)?))
    });
    match points {
        Some((from, to)) => reply_distance(ctx.reply, geohash::distance(from, to) / meters),
        None => ctx.reply.null(),
    }
    Ok(Outcome::Done)
}
