//! Draws line charts as inline SVG. Labels are static, so they need no escaping.

/// The edges of the plot area, in pixels.
const LEFT: f64 = 80.0;
const RIGHT: f64 = 780.0;
const TOP: f64 = 40.0;
const BOTTOM: f64 = 260.0;
/// These colours stay distinguishable with the common kinds of colour blindness.
const COLOURS: [&str; 4] = ["#0072b2", "#d55e00", "#009e73", "#cc79a7"];

/// A name, and points with non-negative coordinates.
pub(super) type Series = (&'static str, Vec<(f64, f64)>);

pub(super) struct Chart {
    pub(super) title: &'static str,
    pub(super) x_label: &'static str,
    /// Formats a value on the x axis.
    pub(super) x_tick: fn(f64) -> String,
    pub(super) series: Vec<Series>,
}

impl Chart {
    /// A heading and the chart, or a note if no series has a point.
    pub(super) fn html(&self) -> String {
        let Self { title, x_label, .. } = self;
        let points = || self.series.iter().flat_map(|(_, points)| points);
        if points().next().is_none() {
            return format!("<h2>{title}</h2>\n<p>This run measured no such values.</p>\n");
        }
        let (xs, ys) = (
            ticks(points().map(|it| it.0)),
            ticks(points().map(|it| it.1)),
        );
        let x = |value: f64| (LEFT + (RIGHT - LEFT) * value / xs[xs.len() - 1]).round();
        let y = |value: f64| (BOTTOM - (BOTTOM - TOP) * value / ys[ys.len() - 1]).round();
        let mut svg = format!(
            "<h2>{title}</h2>\n<svg viewBox='0 0 820 310' role='img' aria-label='{title}'>\n"
        );
        for tick in &ys {
            let at = y(*tick);
            svg += &format!("<path d='M{LEFT} {at}H{RIGHT}' stroke='#ddd'/>");
            svg += &text((LEFT - 8.0, at + 4.0), "end", &number(*tick));
        }
        for tick in &xs {
            svg += &text((x(*tick), BOTTOM + 18.0), "middle", &(self.x_tick)(*tick));
        }
        svg += &text((LEFT.midpoint(RIGHT), BOTTOM + 40.0), "middle", x_label);
        let series = self.series.iter().zip(COLOURS);
        for (place, ((name, points), colour)) in
            series.filter(|(it, _)| !it.1.is_empty()).enumerate()
        {
            let left = LEFT + 150.0 * place as f64;
            svg += &format!("<g fill='{colour}'><rect x='{left}' y='10' width='12' height='12'/>");
            let mut line = String::new();
            for (x, y) in points.iter().map(|it| (x(it.0), y(it.1))) {
                line += &format!("{x},{y} ");
                svg += &format!("<circle cx='{x}' cy='{y}' r='2.5'/>");
            }
            svg += &format!("</g><polyline points='{line}' fill='none' stroke='{colour}'/>");
            svg += &text((left + 18.0, 20.0), "start", name);
        }
        svg + "</svg>\n"
    }
}

fn text((x, y): (f64, f64), anchor: &str, text: &str) -> String {
    format!("<text x='{x}' y='{y}' text-anchor='{anchor}'>{text}</text>\n")
}

/// Round values from zero up to at least the largest of `values`. There are at least two.
fn ticks(values: impl Iterator<Item = f64>) -> Vec<f64> {
    let largest = values
        .filter(|it| *it > 0.0)
        .reduce(f64::max)
        .unwrap_or(1.0);
    let power = 10_f64.powf((largest / 5.0).log10().floor());
    let mut steps = [1.0, 2.0, 5.0].into_iter().map(|factor| factor * power);
    let step = steps
        .find(|step| step * 5.0 >= largest)
        .unwrap_or(10.0 * power);
    let count = (largest / step).ceil() as u32;
    (0..=count).map(|at| f64::from(at) * step).collect()
}

/// Formats a value without the rounding noise of floating-point arithmetic.
pub(super) fn number(value: f64) -> String {
    ((value * 1e6).round() / 1e6).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_are_round_and_cover_all_values() {
        let of = |value: f64| Vec::from_iter(ticks([value].into_iter()).into_iter().map(number));
        assert_eq!(of(730.0), ["0", "200", "400", "600", "800"]);
        assert_eq!(of(0.29), ["0", "0.1", "0.2", "0.3"]);
        assert_eq!(of(0.0), of(1.0));
    }

    #[test]
    fn points_are_scaled_to_the_plot_area_and_empty_series_are_omitted() {
        let mut chart = Chart {
            title: "Rates",
            x_label: "seconds",
            x_tick: number,
            series: vec![
                ("unused", Vec::new()),
                ("sent", vec![(0.0, 0.0), (10.0, 500.0)]),
            ],
        };
        let html = chart.html();
        assert!(html.contains("points='80,260 780,40 '"), "{html}");
        assert!(!html.contains("unused"), "{html}");
        chart.series.pop();
        assert!(!chart.html().contains("<svg"));
    }
}
