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

// newSavedDraft returns a draft that replaces the content of a bookmark part with the given word.
func newSavedDraft(t *testing.T, s store.Store, word string) *Draft {
	state, err := Load(t.Context(), s, testID)
	must.OK(t, err)
	d := NewDraft(s, testID, state, &workpb.BookmarkDraft{Owner: "me", JobId: word})
	d.ReplacePart("part", &workpb.Header{Names: []string{word}})
	d.KeepForReplan("own", &workpb.Header{Names: []string{word}})
	must.OK(t, d.Save(t.Context()))
	return d
}

func (d *Draft) confirm(t *testing.T, r JobResult) error {
	return CommitInOneStep(t.Context(), d.store, d.BookmarkDraft, r)
}

// freezingStore is a store that simulates a frozen worker: its next Create call first runs the function meanwhile.
type freezingStore struct {
	store.Store
	beforeNextCreate func()
}

func (f *freezingStore) Create(ctx context.Context, name string, content io.Reader) error {
	if do := f.beforeNextCreate; do != nil {
		f.beforeNextCreate = nil
		do()
	}
	return f.Store.Create(ctx, name, content)
}

func TestCommit_FrozenWorkerFailsAndLeavesNoObjects(t *testing.T) {
	s := &freezingStore{Store: store.NewMemory()}
	late := newSavedDraft(t, s, "late")
	s.beforeNextCreate = func() {
		for range 2 * maxRecentCommitTags {
			must.OK(t, newSavedDraft(t, s, "other").confirm(t, JobResult{}))
		}
	}
	if err := late.confirm(t, JobResult{}); !errors.Is(err, ErrConcurrentChange) {
		t.Fatalf("a commit under the number of a deleted version: %v", err)
	}
	must.OK(t, newSavedDraft(t, s, "last").confirm(t, JobResult{}))
	if v, err := loadLatestVersion(t.Context(), s, testID); len(v.objectNames) != 2 || len(v.DoneTags) != maxRecentCommitTags {
		t.Errorf("the objects are %q, with %d tags: %v", v.objectNames, len(v.DoneTags), err)
	}
}

func TestCommit_RetriesDeadLettersOnlyOnce(t *testing.T) {
	s := store.NewMemory()
	first := newSavedDraft(t, s, "job")
	must.OK(t, first.confirm(t, JobResult{OmittedRecords: &workpb.OmittedRecords{}}))
	must.OK(t, newSavedDraft(t, s, "later").confirm(t, JobResult{}))
	retry, kept := newSavedDraft(t, s, "job"), &workpb.Header{}
	if !retry.ConvertToRetry(first.BookmarkDraft) {
		t.Fatal("the retry is refused")
	}
	must.OK(t, retry.ReadKeptForReplan(t.Context(), "own", kept))
	must.OK(t, retry.confirm(t, JobResult{OmittedRecords: &workpb.OmittedRecords{}}))
	if len(kept.Names) != 1 || newSavedDraft(t, s, "job").ConvertToRetry(first.BookmarkDraft) {
		t.Errorf("it has kept %q, or may run twice", kept.Names)
	}
}

func TestDamagedBookmark_IsDetectedAndRemovable(t *testing.T) {
	for i := range 2 {
		ctx, s := t.Context(), store.NewMemory()
		d := newSavedDraft(t, s, "word")
		must.OK(t, d.confirm(t, JobResult{}))
		v, err := loadLatestVersion(ctx, s, testID)
		must.OK(t, err)
		name := bookmarkFolder(testID) + v.objectNames[i]
		data, err := store.ReadAll(ctx, s, name, 0, -1)
		must.OK(t, errors.Join(err, s.Delete(ctx, name), s.Create(ctx, name, strings.NewReader(strings.Replace(string(data), "word", "ward", 1)))))
		again, err := ReopenDraft(ctx, s, d.BookmarkDraft)
		if err == nil {
			err = again.ReadPart(ctx, "part", &workpb.Header{})
		}
		if all, _ := List(ctx, s); !errors.Is(err, store.ErrDamaged) || len(all) != 1 {
			t.Errorf("%s: %v, and %d are listed", name, err, len(all))
		}
		must.OK(t, Remove(ctx, s, testID))
		if err := d.confirm(t, JobResult{}); !errors.Is(err, ErrConcurrentChange) {
			t.Errorf("a commit after the removal: %v", err)
		}
	}
}

// Nothing is wrong with a bookmark in a newer format, so the advice for damage, to remove it, must not apply.
func TestNewerBookmark_IsNotDamaged(t *testing.T) {
	err := decodeState(testID, appendChecksum([]byte{0, 255}), nil)
	if !errors.Is(err, store.ErrNewerFormat) || errors.Is(err, store.ErrDamaged) || !strings.Contains(err.Error(), "upgrade Millrace") {
		t.Errorf("got %v, want the advice to upgrade", err)
	}
}
