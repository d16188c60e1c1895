//! Encodes coordinates as 52-bit geohashes. The bits alternate between longitude and latitude, and each bit
//! halves the remaining range. Nearby points usually share a prefix, so they are also close together in a
//! sorted set. All formulas match Redis.

/// Number of bits per axis in a score.
const STEPS: u32 = 26;
/// The radius of the Earth in metres, as in Redis.
const EARTH_RADIUS: f64 = 6_372_797.560_856;
/// Half the length of the equator in metres, in the Mercator projection bounded by [`LATITUDES`].
const MERCATOR_MAX: f64 = 20_037_726.37;

/// The minimum and maximum of an axis, in degrees.
type Axis = (f64, f64);

const LONGITUDES: Axis = (-180.0, 180.0);
/// The latitudes at which the Mercator projection is a square (EPSG:900913).
const LATITUDES: Axis = (-85.051_128_78, 85.051_128_78);
/// The latitude range used by standard geohash strings.
const ALL_LATITUDES: Axis = (-90.0, 90.0);

/// A geographic point, in degrees.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Place {
    pub(super) longitude: f64,
    pub(super) latitude: f64,
}

impl Place {
    /// Whether the point is within the range that can be indexed.
    pub(super) fn is_valid(self) -> bool {
        (LONGITUDES.0..=LONGITUDES.1).contains(&self.longitude)
            && (LATITUDES.0..=LATITUDES.1).contains(&self.latitude)
    }

    /// The point's sorted set score.
    pub(super) fn score(self) -> u64 {
        Cell::of(self, LATITUDES, STEPS).bits()
    }

    /// Decodes a score to the centre of its cell.
    pub(super) fn of_score(score: f64) -> Self {
        let bits = score as u64;
        let area =
            Cell { longitude: every_other(bits >> 1), latitude: every_other(bits), steps: STEPS }.area();
        let middle = |(least, greatest): Axis, axis: Axis| ((least + greatest) / 2.0).clamp(axis.0, axis.1);
        Self { longitude: middle(area.longitudes, LONGITUDES), latitude: middle(area.latitudes, LATITUDES) }
    }

    /// The great-circle (haversine) distance to `other`, in metres.
    pub(super) fn distance(self, other: Self) -> f64 {
        self.distance_with(self.latitude.to_radians().cos(), other)
    }

    /// Like [`Place::distance`], with the cosine of this point's latitude precomputed.
    fn distance_with(self, cosine: f64, other: Self) -> f64 {
        let v = ((other.longitude.to_radians() - self.longitude.to_radians()) / 2.0).sin();
        if v == 0.0 {
            return self.way_north(other);
        }
        let (here, there) = (self.latitude.to_radians(), other.latitude.to_radians());
        let u = ((there - here) / 2.0).sin();
        2.0 * EARTH_RADIUS * (u * u + cosine * there.cos() * v * v).sqrt().asin()
    }

    /// The north-south distance to `other`, in metres.
    fn way_north(self, other: Self) -> f64 {
        EARTH_RADIUS * (other.latitude.to_radians() - self.latitude.to_radians()).abs()
    }

    /// The 11-character geohash string, in the format of <http://geohash.org>.
    pub(super) fn text(self) -> String {
        let bits = Cell::of(self, ALL_LATITUDES, STEPS).bits();
        let letters = b"0123456789bcdefghjkmnpqrstuvwxyz";
        // 52 bits only fill ten characters, so the eleventh is always 0.
        let indices = (1..=10).map(|number| (bits >> (52 - number * 5)) & 31).chain([0]);
        indices.filter_map(|index| letters.get(index as usize)).map(|letter| char::from(*letter)).collect()
    }
}

/// Interleaves the bits of `number` with zeros.
fn spread(number: u32) -> u64 {
    let mut bits = u64::from(number);
    for (shift, mask) in SPREADS {
        bits = (bits | (bits << shift)) & mask;
    }
    bits
}

/// Extracts the even-numbered bits. The inverse of [`spread`].
fn every_other(bits: u64) -> u32 {
    let mut bits = bits & 0x5555_5555_5555_5555;
    for (shift, mask) in [
        (1, 0x3333_3333_3333_3333),
        (2, 0x0f0f_0f0f_0f0f_0f0f),
        (4, 0x00ff_00ff_00ff_00ff),
        (8, 0x0000_ffff_0000_ffff),
        (16, 0x0000_0000_ffff_ffff),
    ] {
        bits = (bits | (bits >> shift)) & mask;
    }
    bits as u32
}

const SPREADS: [(u32, u64); 5] = [
    (16, 0x0000_ffff_0000_ffff),
    (8, 0x00ff_00ff_00ff_00ff),
    (4, 0x0f0f_0f0f_0f0f_0f0f),
    (2, 0x3333_3333_3333_3333),
    (1, 0x5555_5555_5555_5555),
];

/// A geohash cell with `steps` bits of precision per axis.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Cell {
    longitude: u32,
    latitude: u32,
    steps: u32,
}

/// A bounding box, in degrees.
#[derive(Clone, Copy, Debug)]
struct Area {
    longitudes: Axis,
    latitudes: Axis,
}

impl Cell {
    fn of(place: Place, latitudes: Axis, steps: u32) -> Self {
        let count = (1_u64 << steps) as f64;
        let index = |degree: f64, axis: Axis| ((degree - axis.0) / (axis.1 - axis.0) * count) as u32;
        Self {
            longitude: index(place.longitude, LONGITUDES),
            latitude: index(place.latitude, latitudes),
            steps,
        }
    }

    fn bits(self) -> u64 {
        spread(self.latitude) | (spread(self.longitude) << 1)
    }

    fn area(self) -> Area {
        let count = (1_u64 << self.steps) as f64;
        let degree = |index: f64, axis: Axis| axis.0 + index / count * (axis.1 - axis.0);
        let span = |index: u32, axis| (degree(f64::from(index), axis), degree(f64::from(index) + 1.0, axis));
        Area { longitudes: span(self.longitude, LONGITUDES), latitudes: span(self.latitude, LATITUDES) }
    }

    /// The cell that is `east` cells to the east and `north` cells to the north, wrapping around at the edges of the
    /// map.
    fn beside(self, east: i32, north: i32) -> Self {
        let mask = (1 << self.steps) - 1;
        let moved = |index: u32, by: i32| if by == 0 { index } else { index.wrapping_add_signed(by) & mask };
        Self { longitude: moved(self.longitude, east), latitude: moved(self.latitude, north), ..self }
    }

    /// The half-open range of scores in this cell.
    fn scores(self) -> (f64, f64) {
        let shift = 52 - self.steps * 2;
        ((self.bits() << shift) as f64, ((self.bits() + 1) << shift) as f64)
    }
}

/// Returns the score ranges of a few cells that cover a bounding box, given as its south-west and north-east
/// corners. The ranges follow Valkey's search order around `centre`.
pub(super) fn scores_within((least, greatest): (Place, Place), centre: Place) -> Vec<(f64, f64)> {
    /// Maximum number of cells along each axis.
    const SIDE: u32 = 4;
    let corners = |steps| (Cell::of(least, LATITUDES, steps), Cell::of(greatest, LATITUDES, steps));
    let are_few = |(from, to): &(Cell, Cell)| {
        to.longitude - from.longitude < SIDE && to.latitude - from.latitude < SIDE
    };
    let Some((from, to)) = (1..=STEPS).rev().map(corners).find(are_few) else { return Vec::new() };
    let column =
        |longitude| (from.latitude..=to.latitude).map(move |latitude| Cell { longitude, latitude, ..from });
    let mut cells: Vec<Cell> = (from.longitude..=to.longitude).flat_map(column).collect();
    let corners = [
        least,
        greatest,
        Place { latitude: greatest.latitude, ..least },
        Place { latitude: least.latitude, ..greatest },
    ];
    let radius = corners.into_iter().map(|corner| centre.distance(corner)).fold(0.0, f64::max);
    let bounds = Area {
        longitudes: (least.longitude, greatest.longitude),
        latitudes: (least.latitude, greatest.latitude),
    };
    let around = scores_around(centre, Shape::Circle { radius }.steps(centre.latitude), bounds);
    cells.sort_by_cached_key(|cell| {
        let turn = around.iter().position(|(from, to)| (*from..*to).contains(&cell.scores().0));
        (turn.unwrap_or(around.len()), cell.bits())
    });
    cells.into_iter().map(Cell::scores).collect()
}

/// The shape of a search area. Dimensions are in metres.
#[derive(Clone, Copy, Debug)]
pub(super) enum Shape {
    Circle { radius: f64 },
    Box { width: f64, height: f64 },
}

impl Shape {
    /// Returns a function that gives a point's distance from `centre`, or `None` if the point is outside the
    /// shape.
    pub(super) fn reach(self, centre: Place) -> impl Fn(Place) -> Option<f64> {
        let cosine = centre.latitude.to_radians().cos();
        let east = self.max_east(cosine);
        move |place| match self {
            Self::Circle { radius } => {
                // Cheap pre-checks that avoid trigonometry. They include a margin, so points near the edge
                // still go through the exact formula.
                let apart = (place.longitude - centre.longitude).abs();
                let may_be = place.way_north(centre) <= radius + 1e-3 && apart.min(360.0 - apart) <= east;
                may_be.then(|| centre.distance_with(cosine, place)).filter(|distance| *distance <= radius)
            }
            Self::Box { width, height } => {
                let beside = Place { longitude: centre.longitude, ..place };
                let within = place.way_north(centre) <= height / 2.0 && place.distance(beside) <= width / 2.0;
                within.then(|| centre.distance_with(cosine, place))
            }
        }
    }

    /// An upper bound on the longitude difference, in degrees, between the centre and any point in the shape.
    /// `cosine` is the cosine of the centre's latitude.
    fn max_east(self, cosine: f64) -> f64 {
        let Self::Circle { radius } = self else { return 180.0 };
        // The exact figure is asin(sin(angle) / cosine), unless the circle contains a pole.
        let sine = (radius + 1e-3) / EARTH_RADIUS / cosine;
        if sine < 0.9 { sine.asin().to_degrees() } else { 180.0 }
    }

    /// The shape's bounding box, in degrees.
    fn bounds(self, centre: Place) -> Area {
        let (width, height) = match self {
            Self::Circle { radius } => (radius, radius),
            Self::Box { width, height } => (width / 2.0, height / 2.0),
        };
        let north = (height / EARTH_RADIUS).to_degrees();
        // In degrees, the shape is widest where it is nearest to a pole.
        let far = if centre.latitude < 0.0 { centre.latitude - north } else { centre.latitude + north };
        let east = (width / EARTH_RADIUS / far.to_radians().cos()).to_degrees();
        Area {
            longitudes: (centre.longitude - east, centre.longitude + east),
            latitudes: (centre.latitude - north, centre.latitude + north),
        }
    }

    /// The precision, in bits per axis, at which a cell and its neighbours cover the whole shape.
    fn steps(self, latitude: f64) -> u32 {
        let mut reach = match self {
            Self::Circle { radius } => radius,
            Self::Box { width, height } => (width / 2.0).hypot(height / 2.0),
        };
        if reach == 0.0 {
            return STEPS;
        }
        let mut steps = 1_i32;
        while reach < MERCATOR_MAX {
            reach *= 2.0;
            steps += 1;
        }
        // Cells are narrow near the poles, so larger ones are needed.
        let narrow = i32::from(latitude.abs() > 66.0) + i32::from(latitude.abs() > 80.0);
        (steps - 2 - narrow).clamp(1, STEPS as i32).unsigned_abs()
    }

    /// The score ranges of all cells that may overlap the shape, in Redis's search order.
    pub(super) fn scores(self, centre: Place) -> Vec<(f64, f64)> {
        scores_around(centre, self.steps(centre.latitude), self.bounds(centre))
    }
}

/// The score ranges of the cell that contains `centre`, at a precision of roughly `steps`, and of its
/// neighbours that overlap `bounds`.
fn scores_around(centre: Place, steps: u32, bounds: Area) -> Vec<(f64, f64)> {
    let mut cell = Cell::of(centre, LATITUDES, steps);
    let narrow = cell.beside(0, 1).area().latitudes.1 < bounds.latitudes.1
        || cell.beside(0, -1).area().latitudes.0 > bounds.latitudes.0
        || cell.beside(1, 0).area().longitudes.1 < bounds.longitudes.1
        || cell.beside(-1, 0).area().longitudes.0 > bounds.longitudes.0;
    if narrow && cell.steps > 1 {
        cell = Cell::of(centre, LATITUDES, cell.steps - 1);
    }
    let area = cell.area();
    let is_reached = |(east, north): &(i32, i32)| {
        cell.steps < 2
            || !((*north < 0 && area.latitudes.0 < bounds.latitudes.0)
                || (*north > 0 && area.latitudes.1 > bounds.latitudes.1)
                || (*east < 0 && area.longitudes.0 < bounds.longitudes.0)
                || (*east > 0 && area.longitudes.1 > bounds.longitudes.1))
    };
    const AROUND: [(i32, i32); 9] =
        [(0, 0), (0, 1), (0, -1), (1, 0), (-1, 0), (1, 1), (-1, 1), (1, -1), (-1, -1)];
    let mut cells: Vec<Cell> = Vec::new();
    for (east, north) in AROUND.iter().filter(|way| is_reached(way)) {
        let beside = cell.beside(*east, *north);
        // On a coarse grid, the east and west neighbours can be the same cell.
        if !cells.contains(&beside) {
            cells.push(beside);
        }
    }
    cells.into_iter().map(Cell::scores).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const PALERMO: Place = Place { longitude: 13.361389, latitude: 38.115556 };
    const CATANIA: Place = Place { longitude: 15.087269, latitude: 37.502669 };

    /// The values are from the documentation of GEOADD, GEOHASH and GEODIST.
    #[test]
    fn places_are_written_as_redis_writes_them() {
        assert_eq!(PALERMO.score(), 3_479_099_956_230_698);
        assert_eq!(Place::of_score(PALERMO.score() as f64).text(), "sqc8b49rny0");
        assert_eq!(Place::of_score(CATANIA.score() as f64).text(), "sqdtr74hyu0");
        let [a, b] = [PALERMO, CATANIA].map(|place| Place::of_score(place.score() as f64));
        assert_eq!(format!("{:.4}", a.distance(b)), "166274.1516");
    }

    /// Every point inside a shape lies in one of the searched cells.
    #[test]
    fn no_place_is_overlooked() {
        let mut random = fastrand::Rng::with_seed(7);
        let mut place =
            || Place { longitude: random.f64() * 360.0 - 180.0, latitude: random.f64() * 170.0 - 85.0 };
        let mut within = 0;
        for number in 0..200_000 {
            let [centre, other] = [place(), place()].map(|place| Place::of_score(place.score() as f64));
            let shape = Shape::Circle { radius: f64::from(1 + number % 100) * 60_000.0 };
            let Area { longitudes: (west, east), latitudes: (south, north) } = shape.bounds(centre);
            // As in Redis, a search does not go beyond the edges of the map.
            let on_map = west > -180.0 && east < 180.0 && south > -85.0 && north < 85.0;
            if on_map && shape.reach(centre)(other).is_some() {
                within += 1;
                let score = other.score() as f64;
                let cells = shape.scores(centre);
                assert!(
                    cells.iter().any(|(from, to)| (*from..*to).contains(&score)),
                    "{centre:?} {other:?} {shape:?}"
                );
            }
        }
        assert!(within > 1000, "{within}");
    }

    #[test]
    fn a_circle_has_all_places_within_its_radius_however_near_to_its_edge_a_pole_or_the_date_line() {
        let mut random = fastrand::Rng::with_seed(1);
        let mut near = |place: Place, degrees: f64| Place {
            longitude: (place.longitude + (random.f64() - 0.5) * degrees + 540.0) % 360.0 - 180.0,
            latitude: (place.latitude + (random.f64() - 0.5) * degrees / 2.0).clamp(LATITUDES.0, LATITUDES.1),
        };
        for round in 0..20_000 {
            let centre = near(Place { longitude: 0.0, latitude: 0.0 }, 360.0);
            let place = near(centre, [1e-6, 1e-2, 5.0, 60.0, 360.0][round % 5]);
            let radius = centre.distance(place);
            assert_eq!(Shape::Circle { radius }.reach(centre)(place), Some(radius), "{centre:?} {place:?}");
            assert_eq!(Shape::Circle { radius: radius.next_down() }.reach(centre)(place), None);
        }
    }
}
