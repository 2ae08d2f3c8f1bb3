//! The screen of every simulated VM: a title bar, and words that say that it is simulated.

/// Colours in RGB 565.
const TITLE_BAR: u16 = 0x02d6;
const BACKGROUND: u16 = 0x10c4;
const TEXT: u16 = 0xffff;

const CAPTION: [&str; 7] = [
    " #### ### #   # #   # #      ###  ##### ##### ####      #   # #   #",
    "#      #  ## ## #   # #     #   #   #   #     #   #     #   # ## ##",
    "#      #  # # # #   # #     #   #   #   #     #   #     #   # # # #",
    " ###   #  # # # #   # #     #####   #   ####  #   #     #   # # # #",
    "    #  #  #   # #   # #     #   #   #   #     #   #     #   # #   #",
    "    #  #  #   # #   # #     #   #   #   #     #   #      # #  #   #",
    "####  ### #   #  ###  ##### #   #   #   ##### ####        #   #   #",
];

/// The screen is a grid of cells, each of which is one dot of the caption.
const COLUMNS: usize = 100;
const ROWS: usize = 75;
const TITLE_ROWS: usize = 5;

/// The pixels from the top row down, two bytes each.
pub(super) fn draw(width: usize, height: usize) -> Vec<u8> {
    let mut pixels = Vec::new();
    for y in 0..height {
        for x in 0..width {
            pixels.extend(colour(x * COLUMNS / width, y * ROWS / height).to_le_bytes());
        }
    }
    pixels
}

fn colour(column: usize, row: usize) -> u16 {
    if row < TITLE_ROWS {
        TITLE_BAR
    } else if caption_dot(column, row) == Some(b'#') {
        TEXT
    } else {
        BACKGROUND
    }
}

/// The character of the centred caption in this cell; `None` outside of it.
fn caption_dot(column: usize, row: usize) -> Option<u8> {
    let line = CAPTION.get(row.checked_sub((ROWS - CAPTION.len()) / 2)?)?;
    line.as_bytes().get(column.checked_sub((COLUMNS - line.len()) / 2)?).copied()
}
