package gunzip

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"testing"
	"testing/iotest"

	"github.com/klauspost/compress/gzip"
)

// content mixes records, noise, short periods, far matches, and bytes so rare that their codes are long.
func content(r *rand.Rand, size int) (text []byte) {
	for len(text) < size {
		kind, period := r.IntN(5), 1+r.IntN(20)
		if kind == 4 {
			period = 1 + r.IntN(windowBytes)
		}
		for end := len(text) + r.IntN(1+size/4); len(text) <= end; {
			switch {
			case kind == 0:
				text = fmt.Appendf(text, "k%03d,%d,note %x\n", r.IntN(1000), r.IntN(100_000), r.Uint32())
			case kind == 1 || len(text) < period:
				text = append(text, byte(r.Uint32()))
			case kind == 2:
				text = append(text, byte(r.ExpFloat64()*6))
			default:
				text = append(text, text[len(text)-period])
			}
		}
	}
	return text[:size]
}

func packed(text []byte, level int) []byte {
	var out bytes.Buffer
	w, _ := gzip.NewWriterLevel(&out, level)
	w.Name, w.Extra = "a.csv", []byte("extra")
	w.Write(text[:len(text)/3])
	w.Flush()
	w.Write(text[len(text)/3:])
	w.Close()
	return out.Bytes()
}

var levels = []int{gzip.NoCompression, gzip.HuffmanOnly, gzip.BestSpeed, gzip.DefaultCompression}

func (z *Reader) all(from io.Reader) ([]byte, error) {
	if err := z.Reset(from); err != nil {
		return nil, err
	}
	return io.ReadAll(z)
}

func TestMembersOfEveryLevel(t *testing.T) {
	r, z := rand.New(rand.NewPCG(1, 1)), new(Reader)
	var file, want []byte
	for _, size := range []int{1, 0, 40, 5000, 3 * outputBytes} {
		for _, level := range levels {
			text := content(r, size)
			file, want = append(file, packed(text, level)...), append(want, text...)
		}
	}
	for _, wrap := range []func(io.Reader) io.Reader{iotest.HalfReader, iotest.OneByteReader, iotest.DataErrReader} {
		if got, err := z.all(wrap(bytes.NewReader(file))); err != nil || !bytes.Equal(got, want) {
			t.Fatalf("got %d bytes and %v, want %d bytes", len(got), err, len(want))
		}
	}
}

func TestShortFilesGiveOnlyTheirOwnContent(t *testing.T) {
	text, z := content(rand.New(rand.NewPCG(2, 2)), 600), new(Reader)
	broken := errors.New("the disk is broken")
	for _, level := range levels {
		file := packed(text, level)
		for size := 1; size < len(file); size++ {
			for end, want := range map[error]error{io.EOF: io.ErrUnexpectedEOF, broken: broken} {
				got, err := z.all(io.MultiReader(bytes.NewReader(file[:size]), iotest.ErrReader(end)))
				if err != want || !bytes.HasPrefix(text, got) || size >= len(file)-8 && len(got) != len(text) {
					t.Fatalf("level %d, %d of %d bytes: got %q and %v, want %v", level, size, len(file), got, err, want)
				}
			}
		}
	}
}

// agree compares the reader with another one, also in the content before an error.
func agree(t *testing.T, z *Reader, file []byte) {
	var want []byte
	other, wantErr := gzip.NewReader(bytes.NewReader(file))
	if wantErr == nil {
		want, wantErr = io.ReadAll(other)
	}
	got, err := z.all(bytes.NewReader(file))
	if wantErr == io.ErrUnexpectedEOF { // the other reader may stop a few symbols earlier
		got = got[:min(len(got), len(want))]
	}
	if (err == nil) != (wantErr == nil) || !bytes.Equal(got, want) {
		t.Fatalf("%x: got %d bytes and %v, want %d bytes and %v", file, len(got), err, len(want), wantErr)
	}
}

func TestDamagedFiles(t *testing.T) {
	r, z := rand.New(rand.NewPCG(3, 3)), new(Reader)
	for i := range 24 {
		file := packed(content(r, 20<<(i/4)), levels[i%4])
		for range 100 {
			damaged := bytes.Clone(file)
			damaged[r.IntN(len(file))] ^= 1 << r.IntN(8)
			agree(t, z, damaged)
		}
		agree(t, z, append(file, "text after the end"...))
	}
}

func FuzzReader(f *testing.F) {
	for _, level := range levels {
		f.Add(packed(content(rand.New(rand.NewPCG(4, 4)), 500), level))
	}
	z := new(Reader)
	f.Fuzz(func(t *testing.T, file []byte) { agree(t, z, file) })
}
