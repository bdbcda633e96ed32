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
	{name: "log/0000000000000001", entry: &Entry{Kind: KindTermStart, Number: 1, Term: 1, WriterAddress: "c1", WriterNonce: ProcessNonce{1}, Facts: [][]byte{LogName{7}.bytes()}}},
	{name: "log/0000000000000002", entry: &Entry{LogName: LogName{7}, Number: 2, Term: 1, WriterAddress: "c1", WriterNonce: ProcessNonce{1}, HistoryChecksum: Checksum{9}, Facts: [][]byte{[]byte("a fact"), {}, []byte(strings.Repeat("long ", 40))}}},
	{name: "log/0000000000000003", entry: &Entry{Kind: KindSnapshotPoint, LogName: LogName{7}, Number: 3, Term: 1, WriterAddress: "c1", WriterNonce: ProcessNonce{1}, HistoryChecksum: Checksum{8}}},
	{name: "log/snapshot-0000000000000003-0a000000000000000000000000000000", snapshot: &Snapshot{
		Cursor{LogName: LogName{7}, Number: 3, HistoryChecksum: Checksum{10}, Term: 1, Leader: "c1", TermStartEntries: []EntryNumber{1, 2}}, []byte("a state")}},
}

func (n LogName) bytes() []byte { return n[:] }

func encodeEntry(e *Entry) []byte {
	d := newDraftEntry(e.Number, e.WriterAddress)
	for _, f := range e.Facts {
		d.appendFact(f)
	}
	d.writeHeaderAndChecksum(e)
	return d.data
}

// Format 3 must stay readable. A later format gets its own file in testdata.
func TestFormat_Version3StaysReadable(t *testing.T) {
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
			if !bytes.Equal(encodeEntry(w.entry), data) {
				t.Errorf("%s is written as\n%x", name, encodeEntry(w.entry))
			}
			e.checksum = Checksum{}
			if !reflect.DeepEqual(e, w.entry) {
				t.Errorf("%s is read as %+v", name, e)
			}
			continue
		}
		s, err := DecodeSnapshot(data)
		if err != nil || !reflect.DeepEqual(s, w.snapshot) {
			t.Errorf("%s is read as %+v, %v", name, s, err)
		}
		if got, _ := io.ReadAll(w.snapshot.Encode()); !bytes.Equal(got, data) {
			t.Errorf("%s is written as\n%x", name, got)
		}
		if ref, ok := ParseSnapshotName(name); !ok || ref != s.SnapshotRef() {
			t.Errorf("ParseSnapshotName(%q): got %v, want %v", name, ref, s.SnapshotRef())
		}
	}
}

func TestFormat_RejectsNewerVersion(t *testing.T) {
	data := encodeEntry(v3Objects[1].entry)
	data = data[:len(data)-len(Checksum{})]
	data[len(entryMagic)] = formatVersion + 1
	sum := computeChecksum(data)
	if _, err := DecodeEntry(append(data, sum[:]...)); err == nil || !strings.Contains(err.Error(), "a newer version") {
		t.Errorf("got %v, want an error about a newer version", err)
	}
}

// No input makes a decoder panic, even with a valid checksum.
func FuzzDecode(f *testing.F) {
	for _, w := range v3Objects[:3] {
		data := encodeEntry(w.entry)
		f.Add(data[:len(data)-len(Checksum{})])
	}
	f.Add(v3Objects[3].snapshot.encodeHeader())
	f.Fuzz(func(t *testing.T, data []byte) {
		sum := computeChecksum(data)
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
