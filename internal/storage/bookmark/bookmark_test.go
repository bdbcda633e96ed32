package bookmark

import (
	"context"
	"errors"
	"io"
	"strings"
	"testing"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/must"
)

var testID = NamedID("me", "key")

// drafted returns a draft that replaces the content of a bookmark part with the given word.
func drafted(t *testing.T, s store.Store, word string) *Draft {
	state, err := Load(t.Context(), s, testID)
	must.OK(t, err)
	d := NewDraft(s, testID, state, &workpb.BookmarkDraft{Owner: "me", JobId: word})
	d.Replace("part", &workpb.Header{Names: []string{word}})
	d.Keep("own", &workpb.Header{Names: []string{word}})
	must.OK(t, d.Save(t.Context()))
	return d
}

func (d *Draft) confirm(t *testing.T, r Result) error {
	return Confirm(t.Context(), d.store, d.BookmarkDraft, r)
}

// freezing is a store that simulates a frozen worker: its next Create call first runs the function meanwhile.
type freezing struct {
	store.Store
	meanwhile func()
}

func (f *freezing) Create(ctx context.Context, name string, content io.Reader) error {
	if do := f.meanwhile; do != nil {
		f.meanwhile = nil
		do()
	}
	return f.Store.Create(ctx, name, content)
}

func TestAFrozenCommitLosesAndLeavesNothing(t *testing.T) {
	s := &freezing{Store: store.NewMemory()}
	late := drafted(t, s, "late")
	s.meanwhile = func() {
		for range 2 * maxTags {
			must.OK(t, drafted(t, s, "other").confirm(t, Result{}))
		}
	}
	if err := late.confirm(t, Result{}); !errors.Is(err, ErrMovedOn) {
		t.Fatalf("a commit under the number of a deleted version: %v", err)
	}
	must.OK(t, drafted(t, s, "last").confirm(t, Result{}))
	if v, err := load(t.Context(), s, testID); len(v.names) != 2 || len(v.DoneTags) != maxTags {
		t.Errorf("the objects are %q, with %d tags: %v", v.names, len(v.DoneTags), err)
	}
}

func TestDeadLetteredRecordsAreRetriedOnce(t *testing.T) {
	s := store.NewMemory()
	first := drafted(t, s, "job")
	must.OK(t, first.confirm(t, Result{LeftOut: &workpb.OmittedRecords{}}))
	must.OK(t, drafted(t, s, "later").confirm(t, Result{}))
	retry, kept := drafted(t, s, "job"), &workpb.Header{}
	if !retry.RetryOf(first.BookmarkDraft) {
		t.Fatal("the retry is refused")
	}
	must.OK(t, retry.Kept(t.Context(), "own", kept))
	must.OK(t, retry.confirm(t, Result{LeftOut: &workpb.OmittedRecords{}}))
	if len(kept.Names) != 1 || drafted(t, s, "job").RetryOf(first.BookmarkDraft) {
		t.Errorf("it has kept %q, or may run twice", kept.Names)
	}
}

func TestDamageIsNoticedAndCanBeRemoved(t *testing.T) {
	for i := range 2 {
		ctx, s := t.Context(), store.NewMemory()
		d := drafted(t, s, "word")
		must.OK(t, d.confirm(t, Result{}))
		v, err := load(ctx, s, testID)
		must.OK(t, err)
		name := folderOf(testID) + v.names[i]
		data, err := store.ReadAll(ctx, s, name, 0, -1)
		must.OK(t, errors.Join(err, s.Delete(ctx, name), s.Create(ctx, name, strings.NewReader(strings.Replace(string(data), "word", "ward", 1)))))
		again, err := Continue(ctx, s, d.BookmarkDraft)
		if err == nil {
			err = again.Read(ctx, "part", &workpb.Header{})
		}
		if all, _ := List(ctx, s); !errors.Is(err, store.ErrDamaged) || len(all) != 1 {
			t.Errorf("%s: %v, and %d are listed", name, err, len(all))
		}
		must.OK(t, Remove(ctx, s, testID))
		if err := d.confirm(t, Result{}); !errors.Is(err, ErrMovedOn) {
			t.Errorf("a commit after the removal: %v", err)
		}
	}
}
