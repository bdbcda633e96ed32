package filelist

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/storetest"
)

// countingStore is a store that counts the bytes requested from it, and can fail.
type countingStore struct {
	store.Store
	requested int64
	err       error
}

func (w *countingStore) Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	if w.requested += length; w.err != nil {
		return nil, w.err
	}
	return w.Store.Read(ctx, name, offset, length)
}

// writeList stores a file list. Each file has 10 bytes, and its path is the prefix followed by the file's index.
func writeList(t *testing.T, files int, prefix string) (*countingStore, *workpb.FileList) {
	fragments := make([]*workpb.Fragment, files)
	for i := range fragments {
		fragments[i] = &workpb.Fragment{Path: fmt.Sprint(prefix, i), Extent: 10}
	}
	s := &countingStore{Store: store.NewMemory()}
	list, err := Write(t.Context(), s, "list", fragments)
	if err != nil {
		t.Fatal(err)
	}
	return s, list
}

func splitsOf(t *testing.T, r *Reader, list *workpb.FileList, ends ...*workpb.Split) (string, error) {
	var all []string
	for s, err := range r.Splits(t.Context(), list, ends) {
		if err != nil {
			return "", err
		}
		all = append(all, fmt.Sprintf("%d=%s:%d-%d", s.GetFragment(), s.GetSource().GetPath(), s.GetFrom(), s.GetTo()))
	}
	return strings.Join(all, " "), nil
}

func split(fragment uint32, from, to int64) *workpb.Split {
	return &workpb.Split{Fragment: fragment, From: from, To: to}
}

func TestReader_YieldsSplitsInRange(t *testing.T) {
	s, list := writeList(t, 2*filesPerBlock+1, "/")
	for _, test := range []struct {
		ends []*workpb.Split
		want string // empty if the splits are outside the list
	}{
		{[]*workpb.Split{split(0, 2, 5)}, "0=/0:2-5"},
		{[]*workpb.Split{split(510, 3, 10), split(513, 0, 4)}, "510=/510:3-10 511=/511:0-10 512=/512:0-10 513=/513:0-4"},
		{[]*workpb.Split{split(1023, 0, 10), split(1024, 0, 10)}, "1023=/1023:0-10 1024=/1024:0-10"},
		{[]*workpb.Split{split(1024, 0, 10), split(1025, 0, 10)}, ""},
		{[]*workpb.Split{split(9000, 0, 10)}, ""},
		{[]*workpb.Split{split(7, 0, 11)}, ""},
	} {
		if got, err := splitsOf(t, NewReader(s), list, test.ends...); got != test.want || errors.Is(err, store.ErrDamaged) != (got == "") {
			t.Errorf("%v: got %q, %v; want %q", test.ends, got, err, test.want)
		}
	}
}

func TestReader_FetchesEachBlockOnce(t *testing.T) {
	s, list := writeList(t, 20*filesPerBlock, "/")
	r := NewReader(s)
	for i := range uint32(100) {
		if _, err := splitsOf(t, r, list, split(5*filesPerBlock+i, 0, 10)); err != nil {
			t.Fatal(err)
		}
	}
	if s.requested > list.GetObjectBytes()/15 {
		t.Errorf("%d of %d bytes were read", s.requested, list.GetObjectBytes())
	}
}

func TestReader_CacheIsBounded(t *testing.T) {
	s, list := writeList(t, 5*filesPerBlock, strings.Repeat("x", 4000))
	r := NewReader(s)
	if _, err := splitsOf(t, r, list, split(0, 0, 10), split(5*filesPerBlock-1, 0, 10)); err != nil {
		t.Fatal(err)
	}
	held := 0
	for _, data := range r.cache {
		held += len(data)
	}
	if list.GetObjectBytes() <= maxCacheBytes || held > maxCacheBytes {
		t.Errorf("%d of %d bytes are cached", held, list.GetObjectBytes())
	}
}

func TestReader_DetectsDamage(t *testing.T) {
	s, list := writeList(t, filesPerBlock+1, "/")
	good, err := store.ReadAll(t.Context(), s, "list", 0, list.GetObjectBytes())
	if err != nil {
		t.Fatal(err)
	}
	for name, content := range map[string][]byte{
		"missing":         nil,
		"truncated":       good[:len(good)-1],
		"another index":   slices.Concat([]byte{1}, good[1:]),
		"another path":    bytes.Replace(good, []byte("/512"), []byte("/513"), 1),
		"no block at all": good[:2*indexEntryBytes],
	} {
		other := store.NewMemory()
		if content != nil {
			if err := other.Create(t.Context(), "list", bytes.NewReader(content)); err != nil {
				t.Fatal(err)
			}
		}
		if got, err := splitsOf(t, NewReader(other), list, split(512, 0, 10)); !errors.Is(err, store.ErrDamaged) {
			t.Errorf("%s: got %q, %v; want ErrDamaged", name, got, err)
		}
	}
	s.err = io.ErrClosedPipe
	if _, err := splitsOf(t, NewReader(s), list, split(0, 0, 10)); errors.Is(err, store.ErrDamaged) || !errors.Is(err, s.err) {
		t.Errorf("a store outage: got %v, want the store's error", err)
	}
}

func TestVerify_DetectsDamageWithoutPlanHash(t *testing.T) {
	written, list := writeList(t, 2*filesPerBlock+1, "/")
	s, object := storetest.NewCorruptingStore(written), store.Object{Name: "list", Size: list.GetObjectBytes()}
	if err := Verify(t.Context(), s, object); err != nil {
		t.Fatal(err)
	}
	for at := range object.Size {
		if at > indexBytes(list.GetFiles()) && at%100 != 0 && at != object.Size-1 {
			continue
		}
		s.CorruptByte("list", at, storetest.AllReads)
		if err := Verify(t.Context(), s, object); !errors.Is(err, store.ErrDamaged) {
			t.Errorf("byte %d changed: got %v, want ErrDamaged", at, err)
		}
	}
}
