package gunzip

import (
	"bytes"
	"encoding/binary"
	"math/bits"
	"slices"
)

const (
	maxCodeBits = 15
	// The first rootBits of a code select an entry of a table's root. For a longer code, that entry
	// links to a subtable for the other bits.
	rootBits = 11
	rootMask = 1<<rootBits - 1
	subMask  = 1<<(maxCodeBits-rootBits) - 1
)

// table decodes a Huffman code. It has room for a subtable for each symbol.
type table [8 << 10]entry

// entry says what a code means. Bits 0 to 5 are the number of bits to take, extra bits included.
// Bits 8 to 13 are the length of the code, or the number of literals. The upper half is the value:
// one or two literals, the base of a length or a distance, or the place of a subtable.
type entry uint32

const (
	literal entry = 1 << 6
	link    entry = 1 << 7
	stop    entry = 1 << 14 // the end of the block, unless the entry is invalid
	invalid       = stop | 1<<15
)

func (e entry) size() uint { return uint(e & 63) }

// number returns a length or a distance, given the bits that begin with its code.
func (e entry) number(next uint64) uint {
	return uint(e>>16) + uint(next&(1<<e.size()-1)>>(e>>8&63))
}

// find returns the entry for the code at the start of next.
func (t *table) find(next uint64) entry {
	e := t[next&rootMask]
	if e&link != 0 {
		e = t[(uint(e>>16)+uint(next>>rootBits&subMask))%uint(len(t))]
	}
	return e
}

// The entries of the symbols of each alphabet, still without their codes.
var symbolEntries, distanceEntries, lengthEntries = func() (symbols [288]entry, distances [32]entry, lengths [19]entry) {
	ranges := func(to []entry, base, perStep int) {
		for i := range to {
			extra := max(i/perStep-1, 0)
			to[i] = entry(base<<16 | extra)
			base += 1 << extra
		}
	}
	for i := range 256 {
		symbols[i] = entry(i)<<16 | 1<<8 | literal
	}
	ranges(symbols[257:285], 3, 4)
	ranges(distances[:30], 1, 2)
	symbols[256], symbols[285], symbols[286], symbols[287] = stop, 258<<16, invalid, invalid
	distances[30], distances[31] = invalid, invalid
	return symbols, distances, [19]entry(symbols[:])
}()

// fixedLengths are the lengths of the fixed codes: for symbols, and then for distances.
var fixedLengths = slices.Concat(bytes.Repeat([]byte{8}, 144), bytes.Repeat([]byte{9}, 112), bytes.Repeat([]byte{7}, 24),
	bytes.Repeat([]byte{8}, 8), bytes.Repeat([]byte{5}, 32))

// build fills the table for the lengths of the symbols' codes, and returns the codes, first bit
// lowest. It fails unless the code is complete, empty, or a single bit.
func (t *table) build(lengths []byte, entries []entry) (codes [len(symbolEntries)]uint16, ok bool) {
	var counts, next [maxCodeBits + 2]int
	for _, n := range lengths {
		counts[n]++
	}
	for n := 1; n <= maxCodeBits; n++ {
		next[n+1] = 2 * (next[n] + counts[n])
	}
	const complete = 2 << maxCodeBits
	if used := next[maxCodeBits+1]; used != complete && used != 0 && (used != complete/2 || counts[1] != 1) {
		return codes, false
	}
	for i := range rootMask + 1 {
		t[i] = invalid | 1
	}
	free := rootMask + 1
	for symbol, n := range lengths {
		if n == 0 {
			continue
		}
		codes[symbol] = bits.Reverse16(uint16(next[n])) >> (16 - n)
		next[n]++
		e, part, at, step := entries[symbol]+entry(n), t[:rootMask+1], int(codes[symbol]), 1<<n
		if e&literal == 0 {
			e |= entry(n) << 8
		}
		if n > rootBits {
			if t[at&rootMask]&link == 0 {
				t[at&rootMask], free = entry(free)<<16|link, free+subMask+1
			}
			part, at, step = t[t[at&rootMask]>>16:][:subMask+1], at>>rootBits, step>>rootBits
		}
		for ; at < len(part); at += step {
			part[at] = e
		}
	}
	return codes, true
}

// setCodes makes a block's tables. The first lengths are for symbols, the others for distances.
func (z *Reader) setCodes(lengths []byte, symbols int) error {
	codes, ok := z.symbols.build(lengths[:symbols], symbolEntries[:])
	if _, also := z.distances.build(lengths[symbols:], distanceEntries[:]); !ok || !also {
		return errCorrupt
	}
	// Where the root's bits hold two literals, the entry gets both.
	singles := [(rootMask + 1) / 2]entry(z.symbols[:])
	for symbol, n := range lengths[:256] {
		if n == 0 || n >= rootBits {
			continue
		}
		first := z.symbols[codes[symbol]]
		for rest, second := range singles[:1<<(rootBits-n)] {
			if second&literal != 0 && second.size() <= uint(rootBits-n) {
				z.symbols[int(codes[symbol])|rest<<n] = first + second>>16<<24 + 1<<8 + second&63
			}
		}
	}
	return nil
}

// readCodes reads the header of a block with codes of its own.
func (z *Reader) readCodes() error {
	symbols, distances, count := int(z.take(5))+257, int(z.take(5))+1, z.take(4)+4
	var first [len(lengthEntries)]byte
	for _, symbol := range []int{16, 17, 18, 0, 8, 7, 9, 6, 10, 5, 11, 4, 12, 3, 13, 2, 14, 1, 15}[:count] {
		first[symbol] = byte(z.take(3))
	}
	if _, ok := z.symbols.build(first[:], lengthEntries[:]); !ok || symbols > 286 || distances > 30 {
		return errCorrupt
	}
	lengths := make([]byte, 0, 512)
	for len(lengths) < symbols+distances {
		e := z.symbols.find(z.peek())
		z.bit += int(e.size())
		length, times := byte(e>>16), uint64(1)
		switch {
		case e&stop != 0 || length == 16 && len(lengths) == 0:
			return errCorrupt
		case length == 16:
			length, times = lengths[len(lengths)-1], 3+z.take(2)
		case length == 17:
			length, times = 0, 3+z.take(3)
		case length == 18:
			length, times = 0, 11+z.take(7)
		}
		for range times {
			lengths = append(lengths, length)
		}
	}
	if len(lengths) > symbols+distances {
		return errCorrupt
	}
	return z.setCodes(lengths, symbols)
}

// decodeBlock decodes symbols until the block ends, the output is full or the input is low.
func (z *Reader) decodeBlock() error {
	switch z.decodeSymbols() & invalid {
	case invalid:
		return errCorrupt
	case stop:
		z.step = z.beginBlock
	}
	return nil
}

// decodeSymbols is the hot loop. It makes no call, so its variables stay in registers. It returns
// the last entry. Near the input's end it decodes only one, so that Read can take it back.
func (z *Reader) decodeSymbols() entry {
	// next has the next bits. Of these, have are counted; they end before in[at].
	at, have, out := uint(z.bit+56)/8, uint(56-z.bit%8), uint(z.written)
	next, limit := z.peek(), uint(max(z.end-16, 0))
	e := z.symbols.find(next)
	for {
		before := next
		next, have = next>>e.size(), have-e.size()
		if e&literal != 0 {
			binary.LittleEndian.PutUint16(z.out[out:out+2], uint16(e>>16))
			out += uint(e >> 8 & 3)
			e = z.symbols[next&rootMask]
		} else {
			if e&stop != 0 {
				break
			}
			end := out + e.number(before)
			e = z.distances.find(next)
			from := out - e.number(next)
			if next, have = next>>e.size(), have-e.size(); e&stop != 0 || from >= out {
				e = invalid
				break
			}
			next |= binary.LittleEndian.Uint64(z.in[at:at+8]) << (have & 63)
			at, have = at+(63-have)/8, have|56
			e = z.symbols[next&rootMask]
			for {
				*(*[16]byte)(z.out[out : out+16]) = [16]byte(z.out[from : from+16])
				if out-from >= 16 {
					from, out = from+16, out+16
				} else { // only the bytes before out were right; the next move takes twice as many
					out += out - from
				}
				if out >= end {
					break
				}
			}
			out = end
		}
		if at > limit || out >= outputBytes {
			e = 0
			break
		}
		next |= binary.LittleEndian.Uint64(z.in[at:at+8]) << (have & 63)
		at, have = at+(63-have)/8, have|56
		if e&link != 0 {
			e = z.symbols.find(next)
		}
	}
	z.bit, z.written = int(8*at-have), int(out)
	return e
}
