package jobdata

import (
	"bytes"
	"encoding/binary"
	"math/rand/v2"
	"testing"
)

// integers returns a column of 8-byte values that differ in their lowest width bits.
func integers(count, width int) (content []byte) {
	random := rand.New(rand.NewPCG(1, 2))
	for range count {
		content = binary.LittleEndian.AppendUint64(content, 1<<60+random.Uint64N(1<<width))
	}
	return content
}

func TestWriter_PacksOnlyIntegersAndOnlyOnRequest(t *testing.T) {
	check := func(w Writer, content []byte, want codec) {
		t.Helper()
		if err := w.WriteFrame(content); err != nil {
			t.Fatal(err)
		}
		if h, err := parseChunkHeader(w.Buffered(), 0); err != nil || h.codec != want {
			t.Errorf("%d bytes have the codec %d (%v), want %d", len(content), h.codec, err, want)
		}
		from := NewReader(t.Context(), nil, "", bytes.NewReader(w.Buffered()), 0)
		if _, err := from.NextFrame(); err != nil {
			t.Fatal(err)
		}
		got, err := from.ReadRestOfFrame(nil)
		if err != nil || !bytes.Equal(got, content) {
			t.Errorf("%d bytes changed: %v", len(content), err)
		}
	}
	for width := range 49 {
		check(Writer{Compress: true, UseBitPacking: true}, integers(10_000+width, width), codecBitPacked)
	}
	check(Writer{Compress: true, UseBitPacking: true}, bytes.Repeat([]byte("some words, "), 1000), codecZstd)
	check(Writer{Compress: true, UseBitPacking: true}, make([]byte, blockBytes-1), codecZstd)
	check(Writer{Compress: true}, integers(1000, 8), codecZstd)
	check(Writer{UseBitPacking: true}, integers(1000, 8), codecRaw)
}

// FuzzBitPacking uses its data both as a forged body, which must not cause a panic, and as content.
func FuzzBitPacking(f *testing.F) {
	for _, width := range []int{0, 7, 32, 40} {
		content := integers(130, width)
		body, _ := packBits(nil, content)
		f.Add(content, uint16(len(content)))
		f.Add(body, uint16(len(content)))
	}
	f.Fuzz(func(t *testing.T, data []byte, size uint16) {
		unpackBits(make([]byte, size), data)

		body, ok := packBits(nil, data)
		if !ok {
			return
		}
		got := make([]byte, len(data))
		if !unpackBits(got, body) || !bytes.Equal(got, data) {
			t.Error("the content changed")
		}
		if len(body) > 0 && unpackBits(got, body[:len(body)-1]) || unpackBits(got, append(body, 0)) {
			t.Error("a body of the wrong length was accepted")
		}
	})
}
