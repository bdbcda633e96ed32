package reader

import "io"

type jsonState struct{}

func jsonEnd(text []byte, last bool) int { panic("to be written") }

func unwrapArrays(in io.Reader) io.Reader { panic("to be written") }

// addJSON adds records until the batch is full, and returns how many bytes it has used.
func (d *Decoder) addJSON(block Block) (used int) { panic("to be written") }
