//! The area of `GEOSEARCH BYPOLYGON`. Its edges are straight in longitude and latitude, as in Valkey.

use super::geohash::Place;

/// A polygon with at least three vertices.
#[derive(Debug)]
pub(super) struct Polygon(pub(super) Vec<Place>);

impl Polygon {
    /// The point that distances are measured from: the spherical mean of the vertices.
    pub(super) fn centre(&self) -> Place {
        let [x, y, z] = self.0.iter().fold([0.0; 3], |[x, y, z], corner| {
            let (longitude, latitude) = (corner.longitude.to_radians(), corner.latitude.to_radians());
            [x + latitude.cos() * longitude.cos(), y + latitude.cos() * longitude.sin(), z + latitude.sin()]
        });
        Place { longitude: y.atan2(x).to_degrees(), latitude: z.atan2(x.hypot(y)).to_degrees() }
    }

    /// Point-in-polygon test: whether a ray cast eastward from the point crosses an odd number of edges.
    pub(super) fn contains(&self, place: Place) -> bool {
        let edges = self.0.iter().zip(self.0.iter().cycle().skip(self.0.len().saturating_sub(1)));
        let crossed = edges.filter(|(from, to)| {
            let east = (to.longitude - from.longitude) * (place.latitude - from.latitude)
                / (to.latitude - from.latitude);
            (from.latitude > place.latitude) != (to.latitude > place.latitude)
                && place.longitude < east + from.longitude
        });
        crossed.count() % 2 == 1
    }

    /// The south-west and north-east corners of the bounding box.
    pub(super) fn bounds(&self) -> (Place, Place) {
        let outermost = |pick: fn(f64, f64) -> f64| Place {
            longitude: self.0.iter().map(|corner| corner.longitude).reduce(pick).unwrap_or(0.0),
            latitude: self.0.iter().map(|corner| corner.latitude).reduce(pick).unwrap_or(0.0),
        };
        (outermost(f64::min), outermost(f64::max))
    }
}
