// Package journal stores the state of a user's runs, in the state folder or in --store. It decides where a journal is
// stored, which process may change it, and how long each part is kept. Package retries decides whether a job continues,
// and package runner runs the jobs.
//
//	runs/ID/log/, jobs/            a coordinator's store with one job
//	runs/ID/detail                 the job's last JobDetail
//	runs/index/headers/ID.N        a Header; N alternates, because an object can't be replaced
//	runs/index/locks/ID.…          the lock of the process that runs or changes the job
//	runs/index/locks/HASH.…        the lock of the process that uses a bookmark
//	runs/index/keys/HASH           the ID of the job that has this key
//	runs/index/outputs/HASH/ID     an incomplete job that writes to this output
//	runs/index/pruned              rewritten at each pruning, to record the time
//	bookmarks/                     see package bookmark
//
// A run looks up every object that it needs by name, so its cost doesn't depend on the number of journals.
package journal

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"iter"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/internal/base/fileperm"
	"github.com/millrace/millrace/internal/base/location"
	journalpb "github.com/millrace/millrace/internal/gen/journalv1"
	"github.com/millrace/millrace/internal/storage/bookmark"
	"github.com/millrace/millrace/internal/storage/store"
	framing "github.com/millrace/millrace/internal/storage/store/jobdata"
	"github.com/millrace/millrace/internal/storage/store/storeurl"
)

const (
	// IndexPrefix is the prefix of the objects that index the runs, such as headers, locks and keys.
	IndexPrefix         = store.RunsPrefix + "index/"
	lockPrefix          = IndexPrefix + "locks/"
	headerPrefix        = IndexPrefix + "headers/"
	lastPruneObjectName = IndexPrefix + "pruned"
)

func keyIndexName(key string) string {
	return fmt.Sprintf("%skeys/%x", IndexPrefix, sha256.Sum256([]byte(key)))
}

func outputIndexPrefix(h *journalpb.Header) string {
	return fmt.Sprintf("%soutputs/%x/", IndexPrefix, outputIndexHash(h))
}

// outputIndexHash returns the hash under which an incomplete job is indexed, so that later jobs can find it. It returns
// 0 if the job isn't indexed. The hash normally identifies the job's bookmark, or else its output. A job that writes to
// a folder is always indexed by that output, because its uncommitted files can block other jobs there.
func outputIndexHash(h *journalpb.Header) uint64 {
	if h.Folder != "" {
		return h.Identity.GetOutputHash()
	}
	return cmp.Or(h.Identity.GetBookmarkHash(), h.Identity.GetOutputHash())
}

// ErrNotFound means that a store has no such journal.
var ErrNotFound = errors.New("no such run")

// Store holds the journals of runs.
type Store struct {
	objects       store.Store
	pathOrURL     string // an absolute path, or a URL
	isStateFolder bool   // the store is the user's state folder
}

// Open opens the store at a path or URL. An empty string selects the state folder. Open creates the folder if it
// is missing. Writes to the state folder aren't synced, so they survive a crash of the process, but not of the
// machine.
func Open(ctx context.Context, at string) (*Store, error) { return openStore(ctx, at, at != "") }

// OpenSynced is Open with writes that survive a crash of the machine.
func OpenSynced(ctx context.Context, at string) (*Store, error) { return openStore(ctx, at, true) }

// OpenExisting is like OpenSynced, but returns an error that wraps fs.ErrNotExist if the folder has never had a journal
// or a bookmark.
func OpenExisting(ctx context.Context, at string) (_ *Store, err error) {
	folder := at
	if at == "" {
		if folder, err = fileperm.StateFolder(); err != nil {
			return nil, err
		}
	}

	if !location.IsURL(at) {
		_, noBookmarks := os.Stat(filepath.Join(folder, bookmark.RootPrefix))
		if _, err := os.Stat(filepath.Join(folder, IndexPrefix)); err != nil && noBookmarks != nil {
			return nil, err
		}
	}

	// A state folder on a read-only file system can still be read.
	s, err := OpenSynced(ctx, at)
	if at != "" || !errors.Is(err, syscall.EROFS) {
		return s, err
	}
	objects, err := store.OpenFolderForReading(folder)
	if err != nil {
		return nil, err
	}
	return &Store{objects: objects, pathOrURL: folder, isStateFolder: true}, nil
}

func openStore(ctx context.Context, at string, synced bool) (s *Store, err error) {
	s = &Store{pathOrURL: at, isStateFolder: at == ""}
	if s.isStateFolder {
		s.pathOrURL, err = store.MakeStateFolder()
	} else if !location.IsURL(at) {
		s.pathOrURL, err = filepath.Abs(at) // make the path absolute, as a retry changes the working directory
	}

	switch {
	case err != nil:
	case synced:
		s.objects, err = storeurl.Open(ctx, s.pathOrURL)
	default:
		s.objects, err = store.OpenFolderWithoutSync(s.pathOrURL)
	}
	if err != nil {
		return nil, err
	}

	if err := s.checkVersion(ctx); err != nil {
		return nil, errors.Join(err, s.Close())
	}
	return s, nil
}

// checkVersion refuses a --store whose first journal has a newer format. The state folder is exempt, so that new jobs
// can run.
func (s *Store) checkVersion(ctx context.Context) error {
	if s.isStateFolder {
		return nil
	}
	for first := range s.objects.List(ctx, headerPrefix, "") {
		if err := s.readMessage(ctx, first.Name, &journalpb.Header{}); errors.Is(err, store.ErrNewerFormat) {
			return err
		}
		break
	}
	return nil
}

// Close closes the store. Its journals can't be used afterwards.
func (s *Store) Close() error { return s.objects.Close() }

// FreeBytes returns how many more bytes the store can take.
func (s *Store) FreeBytes() int64 { return store.BytesAboveLogReserve(s.objects) }

// Find returns the journal with an ID, or ErrNotFound.
func (s *Store) Find(ctx context.Context, id string) (*Journal, error) {
	j, err := s.readJournal(ctx, id)
	if err != nil {
		return nil, err
	}
	if err := j.refreshStatus(ctx); err != nil {
		return nil, err
	}
	if j.IsRemovedOrExpired() {
		return nil, ErrNotFound
	}
	return j, nil
}

// FindByKey returns the journal of the job with the given key, or ErrNotFound. The journal may have been removed or
// expired: see IsRemovedOrExpired.
func (s *Store) FindByKey(ctx context.Context, key string) (*Journal, error) {
	id, err := framing.ReadSingleFrame(ctx, s.objects, keyIndexName(key), framing.MaxFrameBytes)
	if errors.Is(err, store.ErrMissing) {
		return nil, ErrNotFound
	} else if err != nil {
		return nil, err
	}

	j, err := s.readJournal(ctx, string(id))
	if errors.Is(err, ErrNotFound) {
		err = &store.DamageError{Object: keyIndexName(key), Problem: "the header of its job is gone"}
	}
	return j, err
}

// All yields the journals, most recently written first. It skips unreadable journals.
func (s *Store) All(ctx context.Context) iter.Seq2[*Journal, error] {
	return s.journalsSince(ctx, headerPrefix, time.Time{})
}

// ListRunning returns the journals of the jobs that run now.
func (s *Store) ListRunning(ctx context.Context) (running []*Journal, _ error) {
	for j, err := range s.journalsSince(ctx, lockPrefix, time.Time{}) {
		if err != nil {
			return nil, err
		} else if j.isRunning() {
			running = append(running, j)
		}
	}
	return running, nil
}

// FindNewest returns the journal of the job that was started last in a working directory, or ErrNotFound. It
// considers only the journals that the filter accepts. A nil filter accepts all.
func (s *Store) FindNewest(ctx context.Context, workDir string, filter func(*Journal) bool) (newest *Journal, _ error) {
	entries, err := s.listIndex(ctx, headerPrefix)
	if err != nil {
		return nil, err
	}

	for _, entry := range entries {
		// A header is written after its job's submission, so no older entry can belong to a newer job.
		if newest != nil && entry.ModifiedAt.Add(maxClockSkew).Before(newest.submittedAt()) {
			break
		}
		j, err := s.Find(ctx, entry.Name)
		if isMissingOrUnreadable(err) {
			continue
		} else if err != nil {
			return nil, err
		}
		isNewer := newest == nil || j.submittedAt().After(newest.submittedAt())
		if isNewer && j.WasStartedIn(workDir) && (filter == nil || filter(j)) {
			newest = j
		}
	}

	if newest == nil {
		return nil, ErrNotFound
	}
	return newest, nil
}

// PutHeader writes or replaces a journal that has only a header.
func (s *Store) PutHeader(ctx context.Context, h *journalpb.Header) error {
	if !isJobID(h.GetJob().GetId()) {
		return fmt.Errorf("%q is not the ID of a job", h.GetJob().GetId())
	}

	j := &Journal{Header: h, store: s}
	if old, err := s.readJournal(ctx, j.jobID()); err == nil {
		j.headerSlot = old.headerSlot
	}
	defer s.pruneIfDue(ctx, 0)
	return j.Save(ctx)
}

// maxClockSkew is how far a store's clock may be behind this machine's.
const maxClockSkew = 15 * time.Minute

// journalsSince yields the journal for each index entry under prefix, most recently written first. It may skip entries
// that were written before the time oldest.
func (s *Store) journalsSince(ctx context.Context, prefix string, oldest time.Time) iter.Seq2[*Journal, error] {
	return func(yield func(*Journal, error) bool) {
		entries, err := s.listIndex(ctx, prefix)
		if err != nil {
			yield(nil, err)
		}
		for _, entry := range entries {
			if entry.ModifiedAt.Add(maxClockSkew).Before(oldest) {
				return
			}
			j, err := s.Find(ctx, entry.Name)
			if !isMissingOrUnreadable(err) && !yield(j, err) {
				return
			}
		}
	}
}

func isMissingOrUnreadable(err error) bool {
	return errors.Is(err, ErrNotFound) || store.IsUnreadable(err)
}

// listIndex lists a folder of the index, most recently written first. It reduces each entry's name to the job ID,
// and removes duplicates.
func (s *Store) listIndex(ctx context.Context, prefix string) (entries []store.Object, _ error) {
	for o, err := range s.objects.List(ctx, prefix, "") {
		if err != nil {
			return nil, err
		}
		o.Name, _, _ = strings.Cut(path.Base(o.Name), ".")
		entries = append(entries, o)
	}
	entries = slices.CompactFunc(entries, func(a, b store.Object) bool { return a.Name == b.Name })
	slices.SortFunc(entries, func(a, b store.Object) int { return b.ModifiedAt.Compare(a.ModifiedAt) })
	return entries, nil
}

// isJobID reports whether a text has the form of a job's ID, such as "k3xq7abc-1". No other name in a store's runs/ has
// that form.
func isJobID(id string) bool {
	log, number, _ := strings.Cut(id, "-")
	hasNumber := number != "" && strings.Trim(number, "0123456789") == ""
	return hasNumber && !strings.ContainsAny(log, "./") && len(id) < 100 && store.CheckName(log) == nil
}

func headerObjectName(id string, slot int) string { return fmt.Sprint(headerPrefix, id, ".", slot) }

// readJournal returns a journal as it is stored. The header is under one of two names, ID.0 or ID.1. Both exist only
// during a Save, and either one is valid then.
func (s *Store) readJournal(ctx context.Context, id string) (*Journal, error) {
	if !isJobID(id) {
		return nil, ErrNotFound
	}

	var damage error
	// Try slot 0 again at the end, because a Save may move the header from slot 1 to slot 0 between the first two
	// reads.
	for _, slot := range []int{0, 1, 0} {
		j := &Journal{Header: &journalpb.Header{}, store: s, headerSlot: slot}
		switch err := s.readMessage(ctx, headerObjectName(id, slot), j.Header); {
		case err == nil && j.jobID() == id:
			return j, nil
		case errors.Is(err, store.ErrDamaged):
			damage = err
		case err != nil && !errors.Is(err, store.ErrMissing):
			return nil, err
		}
	}
	return nil, cmp.Or(damage, ErrNotFound)
}

func (s *Store) readMessage(ctx context.Context, name string, m proto.Message) error {
	content, err := framing.ReadSingleFrame(ctx, s.objects, name, framing.MaxFrameBytes)
	if err != nil {
		return err
	}
	message, err := store.StripFormatVersion(content)
	if err != nil {
		return fmt.Errorf("the journal of a run in %s can't be read, because %w: name another --store; "+
			"or delete the folder %s there, which forgets all runs and keys", location.Redacted(s.pathOrURL), err, store.RunsPrefix)
	}
	return proto.Unmarshal(message, m)
}

func (s *Store) createObject(ctx context.Context, name string, content []byte) error {
	return s.objects.Create(ctx, name, bytes.NewReader(framing.EncodeSingleFrame(content)))
}

// replaceMessage writes an object that may already exist. It deletes the old object first, so the name is briefly
// missing.
func (s *Store) replaceMessage(ctx context.Context, name string, m proto.Message) error {
	message, err := proto.Marshal(m)
	if err != nil {
		return err
	}
	content := store.PrependFormatVersion(message)

	err = s.createObject(ctx, name, content)
	if errors.Is(err, store.ErrExists) {
		deleteErr := s.objects.Delete(ctx, name)
		createErr := s.createObject(ctx, name, content)
		return cmp.Or(deleteErr, createErr)
	}
	return err
}
