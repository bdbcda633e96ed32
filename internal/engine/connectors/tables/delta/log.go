package delta

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"regexp"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/millrace/millrace/internal/base/location"
)

const (
	maxJSONBytes = 1 << 30 // the maximum size of a commit
	// maxActions limits the actions in a checkpoint, and the actions in all commits that are read together.
	maxActions    = 20_000_000
	parallelReads = 16
	hintName      = "_last_checkpoint"
)

// logName matches a commit or a checkpoint. Its groups are the version, ".json" for a commit, and the number of a
// checkpoint's parts.
var logName = sync.OnceValue(func() *regexp.Regexp {
	return regexp.MustCompile(`^(00\d{18})(?:(\.json)|\.checkpoint\.(?:parquet|\d{10}\.(\d{10})\.parquet|[-0-9a-fA-F]{36}\.(?:json|parquet)))$`)
})

func commitName(version int64) string { return fmt.Sprintf("%020d.json", version) }

func (t *Table) inLog(name string) string { return location.Join(t.folder, "_delta_log", name) }

// checkpoint is the state of a table at one version.
type checkpoint struct {
	version int64    // -1 for the empty state before the first commit
	parts   []string // names in the log's folder
}

// listing has the files in the log's folder, from some version on.
type listing struct {
	last        int64               // the latest version, or -1
	modified    map[int64]time.Time // the modification time of each commit, by version
	checkpoints []checkpoint        // the complete checkpoints, oldest first
}

// list lists the log from a version on.
func (t *Table) list(ctx context.Context, from int64) (*listing, error) {
	type identity struct {
		version int64
		parts   int
		name    string // the file's name, if the checkpoint has one part
	}
	l := &listing{last: -1, modified: map[int64]time.Time{}}
	found := map[identity][]string{}
	for entry, err := range t.storage.List(ctx, t.inLog(""), fmt.Sprintf("%020d", from)) {
		if err != nil {
			return nil, err
		}
		match := logName().FindStringSubmatch(entry.Name)
		if match == nil {
			continue
		}
		id := identity{parts: 1, name: entry.Name}
		id.version, _ = strconv.ParseInt(match[1], 10, 64)
		if match[3] != "" {
			id.parts, _ = strconv.Atoi(match[3])
			id.name = ""
		}
		l.last = max(l.last, id.version)
		if match[2] != "" {
			l.modified[id.version] = entry.Modified
		} else if entry.Size > 0 { // skip empty files, which a failed writer may leave behind
			found[id] = append(found[id], entry.Name)
		}
	}
	for id, names := range found {
		if len(names) == id.parts {
			l.checkpoints = append(l.checkpoints, checkpoint{id.version, slices.Sorted(slices.Values(names))})
		}
	}
	slices.SortFunc(l.checkpoints, func(a, b checkpoint) int {
		return cmp.Or(cmp.Compare(a.version, b.version), slices.Compare(a.parts, b.parts))
	})
	return l, nil
}

// checkpointFor returns the latest checkpoint at or before the given version.
func (l *listing) checkpointFor(version int64) checkpoint {
	for _, c := range slices.Backward(l.checkpoints) {
		if c.version <= version {
			return c
		}
	}
	return checkpoint{version: -1}
}

// hint names a recent checkpoint, so that a reader need not list the whole log. It may be stale or damaged.
type hint struct {
	Version int64 `json:"version"`
	Actions int   `json:"size"`
}

// listFor lists enough of the log to read a version.
func (t *Table) listFor(ctx context.Context, version int64) (*listing, error) {
	var h hint
	content, err := t.read(ctx, hintName)
	isUsable := err == nil && json.Unmarshal(content, &h) == nil && h.Version > 0
	if isUsable && h.Version <= version {
		if l, err := t.list(ctx, h.Version); err != nil || l.checkpointFor(version).version >= 0 {
			return l, err
		}
	}
	return t.list(ctx, 0)
}

// read returns a JSON file of the log.
func (t *Table) read(ctx context.Context, name string) ([]byte, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	file, err := t.storage.Open(ctx, t.inLog(name))
	if err != nil {
		return nil, err
	}
	defer file.Close()
	if file.Size() > maxJSONBytes {
		return nil, t.refuse("has the log file %s of %d bytes, and the limit is %d", name, file.Size(), maxJSONBytes)
	}
	content := make([]byte, file.Size())
	_, err = io.ReadFull(io.NewSectionReader(file, 0, file.Size()), content)
	return content, err
}

// readCommit reads a commit. If there is none, the error matches fs.ErrNotExist.
func (t *Table) readCommit(ctx context.Context, version int64) (*commit, error) {
	content, err := t.read(ctx, commitName(version))
	if err != nil {
		return nil, err
	}
	return t.parseCommit(version, content)
}

func (t *Table) parseCommit(version int64, content []byte) (*commit, error) {
	actions, err := parseActions(content)
	if err != nil {
		return nil, t.damaged("%s: %v", commitName(version), err)
	}
	c := &commit{version: version, actions: actions, checksum: xxhash.Sum64(content)}
	if i := slices.IndexFunc(actions, func(a action) bool { return a.Info != nil }); i >= 0 {
		c.info = *actions[i].Info
	}
	return c, nil
}

// readCommits reads the commits from version after+1 to version last. It opens them by name, because a listing can
// miss a file that is created while the listing runs.
func (t *Table) readCommits(ctx context.Context, after, last int64) (commits []*commit, _ error) {
	for actions := 0; after < last; after += parallelReads {
		group := make([]*commit, min(last-after, parallelReads))
		errs := make([]error, len(group))
		var reads sync.WaitGroup
		for i := range group {
			reads.Go(func() { group[i], errs[i] = t.readCommit(ctx, after+1+int64(i)) })
		}
		reads.Wait()
		for i, err := range errs {
			if errors.Is(err, fs.ErrNotExist) {
				return nil, t.refuse("no longer has version %d: %s is gone from its log", after+1+int64(i), commitName(after+1+int64(i)))
			} else if err != nil {
				return nil, err
			}
			actions += len(group[i].actions)
		}
		if actions > maxActions {
			return nil, t.refuse("has more than %d actions in the commits up to version %d", maxActions, last)
		}
		commits = append(commits, group...)
	}
	return commits, nil
}

// commitsAfter returns the commits that lead from an earlier version to a state.
func (t *Table) commitsAfter(ctx context.Context, after int64, s *state) ([]*commit, error) {
	if after >= s.checkpoint.version {
		return s.commits[after-s.checkpoint.version:], nil
	}
	earlier, err := t.readCommits(ctx, after, s.checkpoint.version)
	return append(earlier, s.commits...), err
}
