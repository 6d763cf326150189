//! Draws line charts as SVG files.

use std::fmt::{self, Write as _};

const WIDTH: f64 = 960.0;
const HEIGHT: f64 = 360.0;
const LEFT: f64 = 80.0;
const RIGHT: f64 = 20.0;
const TOP: f64 = 50.0;
const BOTTOM: f64 = 40.0;
const COLORS: [&str; 4] = ["#3a6ea5", "#c08040", "#5a8f5a", "#8a5aa0"];
/// Approximate number of grid lines in each direction.
const GRID: f64 = 8.0;

/// One line of a chart.
#[derive(Clone, Debug)]
pub struct Line<'a> {
    /// The line's name in the legend.
    pub name: &'a str,
    /// The points from left to right.
    pub points: Vec<(f64, f64)>,
}

/// Draws a chart whose axes begin at zero.
///
/// # Errors
/// Never: writing to a string cannot fail.
pub fn lines(title: &str, lines: &[Line<'_>]) -> Result<String, fmt::Error> {
    draw(title, lines, false)
}

/// Draws a chart with a dot for each point. The vertical axis is logarithmic, and begins at 1.
pub(crate) fn logarithmic(title: &str, lines: &[Line<'_>]) -> Result<String, fmt::Error> {
    draw(title, lines, true)
}

fn draw(title: &str, lines: &[Line<'_>], logarithmic: bool) -> Result<String, fmt::Error> {
    let points = || lines.iter().flat_map(|line| &line.points);
    let across = points().map(|point| point.0).fold(1.0, f64::max);
    let up = points().map(|point| point.1).fold(1.0, f64::max);
    let x = |value: f64| LEFT + value / across * (WIDTH - LEFT - RIGHT);
    let decades = up.log10().floor() + 1.0;
    let height =
        |value: f64| if logarithmic { value.max(1.0).log10() / decades } else { value / up };
    let powers = (0..=decades as i32).map(|power| 10_f64.powi(power));
    let levels: Vec<f64> = if logarithmic { powers.collect() } else { grid(up).collect() };
    let y = |value: f64| HEIGHT - BOTTOM - height(value) * (HEIGHT - TOP - BOTTOM);
    let mut svg = String::new();
    writeln!(
        svg,
        r##"<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{HEIGHT}" font-family="sans-serif" font-size="13">"##
    )?;
    writeln!(svg, r##"<rect width="100%" height="100%" fill="#ffffff"/>"##)?;
    writeln!(svg, r##"<text x="20" y="24" font-size="15">{title}</text>"##)?;
    for value in levels {
        let y = y(value);
        writeln!(
            svg,
            r##"<line x1="{LEFT}" y1="{y:.1}" x2="{}" y2="{y:.1}" stroke="#dddddd"/>"##,
            WIDTH - RIGHT
        )?;
        writeln!(
            svg,
            r##"<text x="{}" y="{:.1}" text-anchor="end" fill="#444444">{value}</text>"##,
            LEFT - 8.0,
            y + 4.0
        )?;
    }
    for value in grid(across) {
        writeln!(
            svg,
            r##"<text x="{:.1}" y="{}" text-anchor="middle" fill="#444444">{value}</text>"##,
            x(value),
            HEIGHT - BOTTOM + 20.0
        )?;
    }
    for (at, (line, color)) in lines.iter().zip(COLORS.iter().cycle()).enumerate() {
        let path: Vec<String> = line
            .points
            .iter()
            .map(|point| format!("{:.1},{:.1}", x(point.0), y(point.1)))
            .collect();
        writeln!(
            svg,
            r##"<polyline points="{}" fill="none" stroke="{color}" stroke-width="1.5"/>"##,
            path.join(" ")
        )?;
        for point in line.points.iter().filter(|_| logarithmic) {
            let (x, y) = (x(point.0), y(point.1));
            writeln!(svg, r#"<circle cx="{x:.1}" cy="{y:.1}" r="4" fill="{color}"/>"#)?;
        }
        let left = LEFT + 10.0 + 140.0 * at as f64;
        writeln!(
            svg,
            r##"<rect x="{left}" y="{}" width="12" height="12" fill="{color}"/>"##,
            TOP - 16.0
        )?;
        writeln!(svg, r##"<text x="{}" y="{}">{}</text>"##, left + 18.0, TOP - 5.0, line.name)?;
    }
    writeln!(svg, "</svg>")?;
    Ok(svg)
}

/// The values of the grid lines: round numbers from zero up to `largest`.
fn grid(largest: f64) -> impl Iterator<Item = f64> {
    let rough = largest / GRID;
    let power = 10_f64.powf(rough.log10().floor());
    let step =
        [1.0, 2.0, 5.0, 10.0].map(|factor| factor * power).into_iter().find(|step| *step >= rough);
    let step = step.unwrap_or(rough);
    (0..).map(move |at| f64::from(at) * step).take_while(move |value| *value <= largest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_grid_has_round_numbers() {
        assert_eq!(grid(100.0).collect::<Vec<_>>(), [0.0, 20.0, 40.0, 60.0, 80.0, 100.0]);
        assert_eq!(grid(43_000.0).last(), Some(40_000.0));
    }

    #[test]
    fn a_chart_has_a_line_for_each_subject() {
        let line = |name| Line { name, points: vec![(0.0, 5.0), (10.0, 7.0)] };
        let svg = lines("title", &[line("a"), line("b")]).unwrap();
        assert_eq!(svg.matches("<polyline").count(), 2);
        assert!(svg.contains("80.0,") && svg.ends_with("</svg>\n"));
    }
}
