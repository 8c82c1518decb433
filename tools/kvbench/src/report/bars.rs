//! Renders a grouped bar chart as SVG.

use std::fmt::Write as _;

use super::{
    significant,
    svg::{COLOURS, HEIGHT, MARGIN, WIDTH, begin, line, text, vertical},
};

/// Share of a group's width that its bars cover.
const BARS_SHARE: f64 = 0.84;
/// Width of one legend entry.
const LEGEND_WIDTH: f64 = 130.0;

/// A chart with one group of bars per category, and one colour per series. The value axis starts at zero.
pub(crate) struct BarChart<'a> {
    title: &'a str,
    value_axis: &'a str,
    category_axis: &'a str,
    categories: Vec<String>,
    series: Vec<String>,
    /// The category index, the series index and the value of each bar.
    bars: Vec<(usize, usize, f64)>,
}

impl<'a> BarChart<'a> {
    pub(crate) fn new(title: &'a str, value_axis: &'a str, category_axis: &'a str) -> Self {
        Self {
            title,
            value_axis,
            category_axis,
            categories: Vec::new(),
            series: Vec::new(),
            bars: Vec::new(),
        }
    }

    /// Adds a bar. Categories and series are ordered by their first use.
    pub(crate) fn add(&mut self, category: &str, series: &str, value: f64) {
        let category = intern(&mut self.categories, category);
        self.bars
            .push((category, intern(&mut self.series, series), value));
    }

    pub(crate) fn render(&self) -> String {
        let highest = self.bars.iter().map(|(.., value)| *value).fold(0.0, f64::max);
        let step = tick_step(highest);
        let ticks = (highest / step).ceil().max(1.0);
        let y = |value: f64| vertical(value / (ticks * step) * 0.95);
        let mut svg = begin(self.title);
        let decimals = (-step.log10().floor()).max(0.0) as usize;
        for tick in 0..=ticks as u32 {
            let value = f64::from(tick) * step;
            line(&mut svg, (MARGIN, y(value)), (WIDTH - MARGIN, y(value)), "#ddd");
            text(
                &mut svg,
                (MARGIN - 6.0, y(value) + 4.0),
                "end",
                &format!("{value:.decimals$}"),
            );
        }
        let _ = writeln!(
            svg,
            r#"<g transform="translate(20 {}) rotate(-90)">"#,
            HEIGHT / 2.0
        );
        text(&mut svg, (0.0, 0.0), "middle", self.value_axis);
        svg.push_str("</g>\n");
        text(
            &mut svg,
            (WIDTH / 2.0, HEIGHT - MARGIN + 42.0),
            "middle",
            self.category_axis,
        );

        let group_width = (WIDTH - 2.0 * MARGIN) / self.categories.len() as f64;
        let bar_width = group_width * BARS_SHARE / self.series.len() as f64;
        let centre = |category: usize| MARGIN + (category as f64 + 0.5) * group_width;
        for (category, label) in self.categories.iter().enumerate() {
            text(
                &mut svg,
                (centre(category), HEIGHT - MARGIN + 18.0),
                "middle",
                label,
            );
        }
        let legend_left = (WIDTH - LEGEND_WIDTH * self.series.len() as f64) / 2.0;
        for (series, label) in self.series.iter().enumerate() {
            let left = legend_left + series as f64 * LEGEND_WIDTH + 16.0;
            rectangle(&mut svg, (left, MARGIN - 20.0), (10.0, 10.0), series);
            text(&mut svg, (left + 15.0, MARGIN - 11.0), "start", label);
        }
        svg.push_str("<g font-size=\"10\">\n");
        for &(category, series, value) in &self.bars {
            let left = centre(category) - group_width * BARS_SHARE / 2.0 + series as f64 * bar_width;
            rectangle(
                &mut svg,
                (left + 1.0, y(value)),
                (bar_width - 2.0, y(0.0) - y(value)),
                series,
            );
            let label = if value > 0.0 {
                significant(value)
            } else {
                "0".to_owned()
            };
            text(
                &mut svg,
                (left + bar_width / 2.0, y(value) - 4.0),
                "middle",
                &label,
            );
        }
        svg + "</g>\n</svg>\n"
    }
}

/// Returns the index of `name`, appending it if it is new.
fn intern(names: &mut Vec<String>, name: &str) -> usize {
    names.iter().position(|known| known == name).unwrap_or_else(|| {
        names.push(name.to_owned());
        names.len() - 1
    })
}

/// Returns the smallest step of 1, 2 or 5 times a power of ten that reaches `highest` in five ticks.
fn tick_step(highest: f64) -> f64 {
    if highest <= 0.0 {
        return 1.0;
    }
    let power = 10_f64.powf((highest / 5.0).log10().floor());
    let mut steps = [1.0, 2.0, 5.0].into_iter().map(|factor| factor * power);
    steps.find(|step| step * 5.0 >= highest).unwrap_or(10.0 * power)
}

fn rectangle(svg: &mut String, (x, y): (f64, f64), (width, height): (f64, f64), series: usize) {
    let _ = writeln!(
        svg,
        r#"<rect x="{x:.1}" y="{y:.1}" width="{width:.1}" height="{height:.1}" fill="{}"/>"#,
        COLOURS[series % COLOURS.len()]
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bar_heights_are_proportional_to_their_values() {
        let mut chart = BarChart::new("title", "ms", "scenario");
        chart.add("steady", "get", 10.0);
        chart.add("steady", "put", 40.0);
        let svg = chart.render();
        // The highest tick, 40, is 258.4 above the axis.
        let bars = [
            r##"height="64.6" fill="#0072b2""##,
            r##"height="258.4" fill="#d55e00""##,
        ];
        for expected in bars
            .into_iter()
            .chain([">ms<", ">scenario<", ">steady<", ">put<", ">30<"])
        {
            assert_eq!(svg.matches(expected).count(), 1, "{expected} in {svg}");
        }
    }

    #[test]
    fn chart_of_zeros_has_finite_coordinates() {
        let mut chart = BarChart::new("title", "%", "");
        chart.add("steady", "local", 0.0);
        let svg = chart.render();
        assert!(!svg.contains("NaN") && !svg.contains("inf"), "{svg}");
    }
}
