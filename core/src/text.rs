//! The characters that must not reach a terminal or a web page unescaped.

/// Returns true for a control character, a line or paragraph separator, or a character that reorders the text
/// around it (the Unicode property `Bidi_Control`).
pub fn is_display_control(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}
