package exchange

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"
	"testing/iotest"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/storetest"
)

// readEveryWay reads an output whole and as a table. It also reads a keyed output in three ranges.
func readEveryWay(t *testing.T, in store.Store, o *workpb.Output) (got []string, _ error) {
	outputs := []*workpb.Output{o}
	table, _ := new(Reader).Open(t.Context(), in, Share{}, Input{&workpb.StageRead{Table: "t"}, outputs})
	for _, part := range slices.Concat(table[0].Parts, ToInputParts(in, outputs)) {
		text, err := readPartText(t.Context(), part)
		if err != nil {
			return nil, err
		}
		got = append(got, text)
	}
	for p := int64(0); isKeyed(o) && p < 3; p++ {
		values, err := readShare(t.Context(), &Reader{}, in, byRange, outputs, Share{p, p + 1, 3})
		if err != nil {
			return nil, err
		}
		got = append(got, strings.Join(values, ","))
	}
	return got, nil
}

// writeEveryKind writes each kind of output twice: as one batch's object, and as a pack of several outputs.
func writeEveryKind(t *testing.T, in store.Store) (outputs []*workpb.Output) {
	for name, create := range map[string]func(name string, rows int) *workpb.Output{
		"bytes": func(name string, rows int) *workpb.Output {
			return writeText(t, in, name, fmt.Sprint(numberedRows(rows, 300)))
		},
		"keyed": func(name string, rows int) *workpb.Output {
			return writeRows(t, in, name, byRange, numberedRows(rows, 300), 25)
		},
		"records": func(name string, rows int) *workpb.Output {
			w := NewWriter(t.Context(), in, name, ofRecords)
			if err := w.WriteRecords(keyedBatch(byRange, numberedRows(rows, 300)...)); err != nil {
				t.Fatal(err)
			}
			return finish(t, w)
		},
	} {
		a, b := create("", 30), create("", 40)
		data := slices.Concat(a.GetInlineData(), b.GetInlineData())
		pack := &workpb.Output{Kind: a.GetKind(), BatchCount: 2, Bytes: a.GetBytes() + b.GetBytes(), Object: name + "-pack", ObjectBytes: int64(len(data))}
		if err := in.Create(t.Context(), pack.GetObject(), bytes.NewReader(data)); err != nil {
			t.Fatal(err)
		}
		outputs = append(outputs, create(name, 200), pack)
	}
	slices.SortFunc(outputs, func(a, b *workpb.Output) int { return strings.Compare(a.GetObject(), b.GetObject()) })
	return outputs
}

// Compression changes only the stored size. It doesn't change the partitions, or the sizes that the ledger plans
// with.
func TestOutput_CompressionPreservesRecords(t *testing.T) {
	local, distant := store.NewMemory(), &storetest.CorruptingStore{Store: store.NewMemory(), IsRemote: true}
	compressed := writeEveryKind(t, distant)
	for i, raw := range writeEveryKind(t, local) {
		o := compressed[i]
		if raw.GetObjectBytes() < raw.GetBytes() || o.GetObjectBytes() > raw.GetBytes()/2 || o.GetBytes() < raw.GetBytes()*99/100 {
			t.Errorf("got %v, and without compression %v", o, raw)
		}
		want, errRaw := readEveryWay(t, local, raw)
		if got, err := readEveryWay(t, distant, o); err != nil || errRaw != nil || !slices.Equal(got, want) {
			t.Errorf("%s reads differently: %v, %v", o.GetObject(), err, errRaw)
		}
	}
}

func TestDamage_DetectsCorruptedByte(t *testing.T) {
	for _, distant := range []bool{false, true} {
		in := &storetest.CorruptingStore{Store: store.NewMemory(), IsRemote: distant}
		for _, o := range writeEveryKind(t, in) {
			want, err := readEveryWay(t, in, o)
			if err != nil {
				t.Fatal(err)
			}
			size := o.GetObjectBytes()
			for _, at := range []int64{0, 4, 20, size / 4, size / 2, size - trailerBytes - 1, size - 17, size - 1} {
				in.CorruptByte(o.GetObject(), at, 1)
				if got, err := readEveryWay(t, in, o); err != nil || !slices.Equal(got, want) {
					t.Errorf("%v, byte %d changed in transit: got other records, %v", o, at, err)
				}
				in.CorruptByte(o.GetObject(), at, storetest.AllReads)
				got, err := readEveryWay(t, in, o)
				d, damaged := errors.AsType[*store.DamageError](err)
				// Damage to a keyed output's schema may go unnoticed, because readers use the copy in the index
				// instead.
				unread := isKeyed(o) && at <= 20 && slices.Equal(got, want)
				if !unread && (!damaged || d.Object != o.GetObject()) {
					t.Errorf("%v, byte %d changed: got %v, want damage", o, at, err)
				}
			}
			in.CorruptByte("", 0, 0)
		}
	}
}

// disconnectingStore is a store whose connection breaks when a read reaches a given offset. As with an HTTP client, the
// error wraps io.EOF.
type disconnectingStore struct {
	store.Store
	at int64
}

func (h disconnectingStore) Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	data, err := store.ReadAll(ctx, h.Store, name, offset, length)
	if err != nil || offset+int64(len(data)) <= h.at {
		return io.NopCloser(bytes.NewReader(data)), err
	}
	before := bytes.NewReader(data[:max(h.at-offset, 0)])
	return io.NopCloser(io.MultiReader(before, iotest.ErrReader(fmt.Errorf("get %s: %w", name, io.EOF)))), nil
}

func TestOutput_ClosedConnectionIsErrorNotEOF(t *testing.T) {
	in := store.NewMemory()
	for _, o := range writeEveryKind(t, in) {
		var err error
		for _, part := range ToInputParts(disconnectingStore{in, o.GetObjectBytes() / 2}, []*workpb.Output{o}) {
			_, err = readPartText(t.Context(), part)
		}
		if err == nil || errors.Is(err, store.ErrDamaged) {
			t.Errorf("%s: got %v, want the store's error", o.GetObject(), err)
		}
	}
}
