package output

import (
	"bytes"
	"errors"
	"io"
	"testing"
)

// read returns the frames as text, with "|" after each output.
func read(t *testing.T, data []byte) (string, error) {
	t.Helper()
	r, text := NewReader(bytes.NewReader(data)), ""
	for {
		frame, err := r.Next(make([]byte, 0, 2))
		if errors.Is(err, io.EOF) {
			return text, nil
		}
		if err != nil {
			return text, err
		}
		if text += string(frame); frame == nil {
			text += "|"
		}
	}
}

func TestFrames(t *testing.T) {
	one := Append(Append(Append(nil, []byte("a"), []byte("bc")), []byte("d")))
	two := Append(one, []byte("e"))
	two = Append(two)
	if got, err := read(t, two); got != "abcd|e|" || err != nil {
		t.Errorf("got %q, %v; want abcd|e|", got, err)
	}
	if n, err := Count(two); n != 2 || err != nil {
		t.Errorf("got %d outputs, %v; want 2", n, err)
	}
	for cut := 1; cut < len(one); cut++ {
		if _, err := read(t, one[:cut]); !errors.Is(err, ErrDamaged) {
			t.Errorf("read of the first %d bytes: got %v, want ErrDamaged", cut, err)
		}
		if _, err := Count(one[:cut]); !errors.Is(err, ErrDamaged) {
			t.Errorf("Count of the first %d bytes: got %v, want ErrDamaged", cut, err)
		}
	}
	if _, err := read(t, []byte{0x7f, 0xff, 0xff, 0xff, 1}); !errors.Is(err, ErrDamaged) {
		t.Errorf("a length beyond the data: got %v, want ErrDamaged", err)
	}
}
