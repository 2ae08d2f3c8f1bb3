//! The previews of points.
