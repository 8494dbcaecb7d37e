//! What the fuzz target `chipset` does with its bytes; the corpus test of the main workspace does the same.
//!
//! The first byte is a number of accesses, 8 bytes each: what kind, which port, how many bytes, one unused, and the bytes. What follows is the
//! guest's first memory, where it has its DMA requests, the framebuffer's settings and the BIOS's data; it is also its text.

#[path = "../tests/common/chipset.rs"]
mod board;

use board::{Board, VARIABLES};
use drover_proto::v1::input_event::Kind;
use drover_proto::v1::{InputEvent, KeyEvent, ReadScreenRequest, WriteScreenRequest};
use vm_memory::{Bytes, GuestAddress};

/// The ports of keyboard, clock, text screen, `fw_cfg`, timer and power.
pub const PORTS: [u16; 14] = [
    0x60, 0x64, 0x70, 0x71, 0x3d4, 0x3d5, 0x510, 0x511, 0x514, 0x518, 0x51b, 0x608, 0xb004, 0xcf9,
];

/// Whatever a guest does, its screen can be read, the firmware's code stays, and the chipset leaves a state that restores.
pub fn chipset(bytes: &[u8]) {
    let Some((&count, bytes)) = bytes.split_first() else {
        return;
    };
    let (accesses, memory) = bytes.split_at(bytes.len().min(8 * usize::from(count)));
    let board = Board::new();
    let (chipset, mapped) = (&board.chipset, board.memory.mapped());
    let written = mapped.write_slice(&memory[..memory.len().min(0x1000)], GuestAddress(0));
    let text = mapped.write_slice(&memory[..memory.len().min(0x1000)], GuestAddress(0xb_8000));
    written.and(text).expect("the guest has these pages");
    for access in accesses.chunks_exact(8) {
        let port = PORTS[usize::from(access[1]) % PORTS.len()];
        let mut data = access[4..5 + usize::from(access[2] % 4)].to_vec();
        match access[0] % 4 {
            0 => drop(chipset.port_write(port, &data)),
            1 => assert!(chipset.port_read(port, &mut data) || !matches!(port, 0x60 | 0x71 | 0x511)),
            2 => chipset
                .flash()
                .write(VARIABLES - 0x1000 + 64 * u64::from(access[1]), &data),
            _ => {
                let (code, down) = (data[0].into(), access[1] % 2 == 0);
                let kind = Some(Kind::Key(KeyEvent { code, down }));
                let request = WriteScreenRequest {
                    viewer: access[2].into(),
                    first: access[3].into(),
                    events: vec![InputEvent { kind }],
                    ..WriteScreenRequest::default()
                };
                chipset.write_screen(&request, None);
            }
        }
    }
    chipset.read_screen(&ReadScreenRequest::default());
    let mut code = [0; 0x1000];
    let read = mapped.read_slice(&mut code, GuestAddress(VARIABLES + 0x2000));
    assert!(
        read.is_ok() && code == [0; 0x1000],
        "the flash wrote beyond its variables"
    );
    if let Err(what) = Board::on(board.memory.clone())
        .chipset
        .restore(&chipset.save(), 0)
    {
        panic!("a saved chipset is refused: {what}");
    }
}
