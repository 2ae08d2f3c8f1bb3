rule misplaced { condition: uint16(0) == 0x5a4d and extension != ".exe" }
rule named { strings: $a = "stand-in tool" condition: $a and filename matches /[13579]\./ }
rule moved { condition: filepath contains "/moved" and filesize > 20KB }
