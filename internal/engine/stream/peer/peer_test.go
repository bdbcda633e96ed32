package peer

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"errors"
	"net"
	"slices"
	"testing"
	"testing/synctest"
	"time"
)

func TestConn_StaysOpenWhileIdle(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		near, far := net.Pipe()
		a, b := New(t.Context(), near), New(t.Context(), far)
		defer a.Close(nil)
		defer b.Close(nil)
		want := Message{[]byte("head"), nil, bytes.Repeat([]byte("abc"), 3*bufferBytes)}
		go func() { _, _ = a.Receive() }()
		time.AfterFunc(time.Minute, func() { a.Send(want) })
		if got, err := b.Receive(); err != nil || !slices.EqualFunc(got, want, bytes.Equal) {
			t.Errorf("got %d parts, %v", len(got), err)
		}
	})
}

func TestConn_DetectsFrozenPeer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		near, _ := net.Pipe()
		c, began := New(t.Context(), near), time.Now()
		defer c.Close(nil)
		c.Send(Message{[]byte("never read")})
		if _, err := c.Receive(); !errors.Is(err, ErrUnresponsive) || time.Since(began) > 6*time.Second {
			t.Errorf("%v after %v", err, time.Since(began))
		}
	})
}

func TestReadMessage_RejectsOversizedLengths(t *testing.T) {
	for _, before := range [][]byte{nil, {1}, {2, 1, 'a'}} {
		data := binary.AppendUvarint(before, maxMessageBytes)
		if _, err := readMessage(bufio.NewReader(bytes.NewReader(data))); !errors.Is(err, ErrTooLarge) {
			t.Errorf("%x: %v", data, err)
		}
	}
}
