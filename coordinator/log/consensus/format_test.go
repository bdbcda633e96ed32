package consensus

import (
	"bytes"
	"encoding/hex"
	"io"
	"os"
	"reflect"
	"strings"
	"testing"
)

// v3Objects are the objects in testdata/v3.txt.
var v3Objects = []struct {
	name     string
	entry    *Entry
	snapshot *Snapshot
}{
	{name: "log/0000000000000001", entry: &Entry{Kind: TermBegan, Number: 1, Term: 1, Writer: "c1", Nonce: Nonce{1}, Facts: [][]byte{Name{7}.bytes()}}},
	{name: "log/0000000000000002", entry: &Entry{Log: Name{7}, Number: 2, Term: 1, Writer: "c1", Nonce: Nonce{1}, Before: Sum{9}, Facts: [][]byte{[]byte("a fact"), {}, []byte(strings.Repeat("long ", 40))}}},
	{name: "log/0000000000000003", entry: &Entry{Kind: StateKept, Log: Name{7}, Number: 3, Term: 1, Writer: "c1", Nonce: Nonce{1}, Before: Sum{8}}},
	{name: "log/snapshot-0000000000000003-0a000000000000000000000000000000", snapshot: &Snapshot{
		Place{Log: Name{7}, Number: 3, Sum: Sum{10}, Term: 1, Leader: "c1", Terms: []Number{1, 2}}, []byte("a state")}},
}

func (n Name) bytes() []byte { return n[:] }

func encode(e *Entry) []byte {
	d := newDraft(e.Number, e.Writer)
	for _, f := range e.Facts {
		d.add(f)
	}
	d.finish(e)
	return d.data
}

// Format 3 must stay readable. A later format gets its own file in testdata.
func TestFormat(t *testing.T) {
	file, err := os.ReadFile("testdata/v3.txt")
	if err != nil {
		t.Fatal(err)
	}
	lines := strings.Split(strings.TrimSpace(string(file)), "\n")
	for i, w := range v3Objects {
		name, text, _ := strings.Cut(lines[i], " ")
		data, err := hex.DecodeString(text)
		if err != nil || name != w.name {
			t.Fatalf("%s: %v", name, err)
		}
		if w.entry != nil {
			e, err := DecodeEntry(data)
			if err != nil {
				t.Fatalf("%s: %v", name, err)
			}
			if !bytes.Equal(encode(w.entry), data) {
				t.Errorf("%s is written as\n%x", name, encode(w.entry))
			}
			e.digest = Sum{}
			if !reflect.DeepEqual(e, w.entry) {
				t.Errorf("%s is read as %+v", name, e)
			}
			continue
		}
		s, err := DecodeSnapshot(data)
		if err != nil || !reflect.DeepEqual(s, w.snapshot) {
			t.Errorf("%s is read as %+v, %v", name, s, err)
		}
		if got, _ := io.ReadAll(w.snapshot.Content()); !bytes.Equal(got, data) {
			t.Errorf("%s is written as\n%x", name, got)
		}
		if ref, ok := ParseRef(name); !ok || ref != s.Ref() {
			t.Errorf("ParseRef(%q): got %v, want %v", name, ref, s.Ref())
		}
	}
}

func TestOtherFormatsAreRefused(t *testing.T) {
	for format, want := range map[byte]string{oldestFormat - 1: "an older version", formatVersion + 1: "a newer version"} {
		data := encode(v3Objects[1].entry)
		data = data[:len(data)-len(Sum{})]
		data[len(entryMagic)] = format
		sum := digest(data)
		if _, err := DecodeEntry(append(data, sum[:]...)); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("format %d: got %v, want an error about %s", format, err, want)
		}
	}
}

// No input makes a decoder panic, even with a valid checksum.
func FuzzDecode(f *testing.F) {
	for _, w := range v3Objects[:3] {
		data := encode(w.entry)
		f.Add(data[:len(data)-len(Sum{})])
	}
	f.Add(v3Objects[3].snapshot.head())
	f.Fuzz(func(t *testing.T, data []byte) {
		sum := digest(data)
		data = append(data, sum[:]...)
		if e, err := DecodeEntry(data); err == nil {
			size := 0
			for _, f := range e.Facts {
				size += len(f)
			}
			if size > len(data) {
				t.Errorf("got %d bytes of facts from an entry of %d", size, len(data))
			}
		}
		if s, err := DecodeSnapshot(data); err == nil && len(s.State) > len(data) {
			t.Errorf("got %d bytes of state from a snapshot of %d", len(s.State), len(data))
		}
	})
}
