package bookmark

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	"github.com/millrace/millrace/internal/storage/store"
)

const (
	stateName = "state-%012d"
	// dataName is the format for the name of a data object. The name has two parts: the number of the first commit
	// that may refer to the object, and a random string.
	dataName      = "data-%012d-%s"
	maxStateBytes = 64 << 20
	// maxTries limits the attempts to read or change a state while other jobs keep changing it.
	maxTries = 16
)

// ErrMovedOn means that a bookmark or its output has changed since a draft was made.
var ErrMovedOn = errors.New("another job has changed the bookmark")

// version is the newest version of a bookmark's state, together with a listing of the bookmark's folder.
type version struct {
	*bookmarkpb.State
	number uint64   // the version number; 0 if the bookmark doesn't exist
	names  []string // the names of the objects in the folder, sorted
}

// Load returns a bookmark's state. The state is empty if the store has no such bookmark.
func Load(ctx context.Context, s store.Store, id string) (*bookmarkpb.State, error) {
	v, err := load(ctx, s, id)
	return v.State, err
}

func load(ctx context.Context, s store.Store, id string) (v version, err error) {
	for range maxTries {
		// ErrMissing means that a newer version has replaced the version in the listing, so try again.
		if v, err = loadOnce(ctx, s, id); !errors.Is(err, store.ErrMissing) {
			break
		}
	}
	return v, err
}

func loadOnce(ctx context.Context, s store.Store, id string) (version, error) {
	v := version{State: &bookmarkpb.State{}}
	if !IsID(id) {
		return v, fmt.Errorf("%.100q is not the ID of a bookmark", id)
	}
	for o, err := range s.List(ctx, folderOf(id), "") {
		if err != nil {
			return v, err
		}
		name := strings.TrimPrefix(o.Name, folderOf(id))
		v.names = append(v.names, name)
		v.number = max(v.number, numberIn(name, "state"))
	}
	if v.number == 0 {
		return v, nil
	}
	data, err := store.ReadAll(ctx, s, folderOf(id)+fmt.Sprintf(stateName, v.number), 0, maxStateBytes)
	if err != nil {
		return v, err
	}
	return v, decodeState(id, data, v.State)
}

func decodeState(id string, data []byte, into *bookmarkpb.State) error {
	body := data[:max(len(data)-crc32.Size, 0)]
	if len(body) == 0 || !bytes.Equal(withChecksum(body), data) {
		return damaged(id, "its state doesn't match its checksum")
	}
	message, err := store.CutVersion(body)
	if errors.Is(err, store.ErrNewer) {
		return fmt.Errorf("the bookmark %s can't be read, because %w: upgrade Millrace on this machine, and run the job again", id, err)
	}
	if err != nil {
		return fmt.Errorf("the bookmark %s can't be read, because %w: use that version; "+
			"or remove it with `millrace rm %[1]s` and build the output again with --overwrite", id, err)
	}
	if proto.Unmarshal(message, into) != nil {
		return damaged(id, "its state can't be decoded")
	}
	return nil
}

// numberIn returns the number in an object's name. It returns 0 if the object is not of the given kind, such as
// "data".
func numberIn(name, kind string) (n uint64) {
	_, _ = fmt.Sscanf(name, kind+"-%d", &n)
	return n
}

func withChecksum(body []byte) []byte {
	return binary.BigEndian.AppendUint32(slices.Clip(body), crc32.ChecksumIEEE(body))
}

func damaged(id, problem string) error {
	return fmt.Errorf("the bookmark %s is %w (%s): restore the store, or remove it with `millrace rm %[1]s` and build the output again with --overwrite",
		id, store.ErrDamaged, problem)
}

// update calls change on the newest version of a bookmark's state, and stores the result as the next version. It
// repeats this until change has no more effect, and returns the final version. A single successful Create would
// not prove that the change took effect: after a long freeze, a worker may create a version whose number was used
// and deleted long ago.
func update(ctx context.Context, s store.Store, id string, change func(version) error) (version, error) {
	for range maxTries {
		v, err := load(ctx, s, id)
		if err != nil {
			return v, err
		}
		before := proto.CloneOf(v.State)
		if err := change(v); err != nil || proto.Equal(before, v.State) {
			return v, err
		}
		body, err := proto.Marshal(v.State)
		if err == nil {
			err = s.Create(ctx, folderOf(id)+fmt.Sprintf(stateName, v.number+1), bytes.NewReader(withChecksum(store.AddVersion(body))))
		}
		if err != nil && !errors.Is(err, store.ErrExists) {
			return v, err
		}
	}
	return version{}, ErrMovedOn
}

// sweep deletes the older versions of the state, and the data objects that no commit can refer to any more. If a
// deletion fails, the next sweep tries again.
func (v version) sweep(ctx context.Context, s store.Store) {
	used := slices.Concat(objectsOf(v.GetDone()), objectsOf(v.GetPending()))
	for _, name := range v.names {
		state := numberIn(name, "state")
		data := numberIn(name, "data")
		isOld := state > 0 && state < v.number
		isUnused := data > 0 && data <= v.GetDone().GetMarker().GetNumber() && !slices.Contains(used, name)
		if isOld || isUnused {
			_ = s.Delete(ctx, folderOf(v.GetId())+name)
		}
	}
}

func objectsOf(c *bookmarkpb.Commit) (names []string) {
	for _, part := range c.GetParts() {
		for _, o := range part.GetObjects() {
			names = append(names, o.GetName())
		}
	}
	for _, job := range c.GetKeptJobs() {
		names = append(names, job.GetObjects()...)
	}
	return names
}

// NewID returns an ID for a new unnamed bookmark. The ID has no commit yet. Runs with the same output usually get
// the same ID until one of them succeeds, so the successful run deletes the objects that the failed runs left
// behind. The second result is the ID of a previous bookmark for this output, or "".
func NewID(ctx context.Context, s store.Store, owner, output string) (id, earlier string, _ error) {
	for i := range maxTries {
		id := unnamedID(owner, output, i)
		switch state, err := Load(ctx, s, id); {
		case errors.Is(err, store.ErrDamaged):
		case err != nil, state.GetDone() == nil:
			return id, earlier, err
		}
		earlier = id
	}
	return unnamedID(rand.Text()), earlier, nil
}

// Summary describes a bookmark. If the bookmark is unreadable, only the ID is set in State.
type Summary struct {
	*bookmarkpb.State
	// Bytes is the total size of the bookmark's objects.
	Bytes int64
}

// List returns a store's bookmarks, sorted by ID.
func List(ctx context.Context, s store.Store) (all []Summary, _ error) {
	var ids []string
	sizes := map[string]int64{}
	for o, err := range s.List(ctx, Root, "") {
		if err != nil {
			return nil, err
		}
		if id := IDOf(o.Name); id != "" {
			ids = append(ids, id)
			sizes[id] += o.Size
		}
	}
	for _, id := range slices.Compact(ids) {
		switch state, err := Load(ctx, s, id); {
		case store.IsUnreadable(err):
			all = append(all, Summary{&bookmarkpb.State{Id: id}, sizes[id]})
		case err != nil:
			return nil, err
		case state.GetId() != "":
			all = append(all, Summary{state, sizes[id]})
		}
	}
	return all, nil
}

// Remove deletes a bookmark. It deletes the versions of the state before the data objects, starting with the
// oldest version. So an interruption leaves the bookmark either whole or absent.
func Remove(ctx context.Context, s store.Store, id string) error {
	v, err := load(ctx, s, id)
	if err != nil && !store.IsUnreadable(err) {
		return err
	}
	for _, name := range slices.DeleteFunc(v.names, func(name string) bool { return numberIn(name, "state") == 0 }) {
		if err := s.Delete(ctx, folderOf(id)+name); err != nil {
			return err
		}
	}
	return store.DeleteAll(ctx, s, folderOf(id))
}
