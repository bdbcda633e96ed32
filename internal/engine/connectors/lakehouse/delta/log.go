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

// This file lists and reads the files in a table's folder _delta_log. Their names begin with the version, padded to 20
// digits (V below):
//
//	V.json                               a commit
//	V.checkpoint.parquet                 a checkpoint
//	V.checkpoint.PART.PARTS.parquet      one part of a checkpoint, which counts only if all parts exist
//	V.checkpoint.UUID.json or .parquet   a checkpoint that may have sidecar files

const (
	maxLogFileBytes = 1 << 30 // the maximum size of a commit
	// maxActions limits the actions in a checkpoint, and the actions in all commits that are read together.
	maxActions             = 20_000_000
	maxParallelCommitReads = 16
	lastCheckpointFileName = "_last_checkpoint"
)

// logFilePattern matches a commit or a checkpoint. Its groups are the version, ".json" for a commit, and the number of
// a checkpoint's parts.
var logFilePattern = sync.OnceValue(func() *regexp.Regexp {
	return regexp.MustCompile(`^(00\d{18})(?:(\.json)|\.checkpoint\.(?:parquet|\d{10}\.(\d{10})\.parquet|[-0-9a-fA-F]{36}\.(?:json|parquet)))$`)
})

func commitFileName(version int64) string { return fmt.Sprintf("%020d.json", version) }

func (t *Table) logPath(name string) string { return location.Join(t.folder, "_delta_log", name) }

// checkpoint is the state of a table at one version.
type checkpoint struct {
	version       int64    // -1 for the empty state before the first commit
	partFileNames []string // names in the log's folder
}

// logListing has the files in the log's folder, from some version on.
type logListing struct {
	latestVersion     int64               // the latest version, or -1
	modTimesByVersion map[int64]time.Time // the modification time of each commit, by version
	checkpoints       []checkpoint        // the complete checkpoints, oldest first
}

// listLogFrom lists the log from a version on.
func (t *Table) listLogFrom(ctx context.Context, from int64) (*logListing, error) {
	type checkpointID struct {
		version int64
		parts   int
		name    string // the file's name, if the checkpoint has one part
	}
	l := &logListing{latestVersion: -1, modTimesByVersion: map[int64]time.Time{}}
	found := map[checkpointID][]string{}

	for entry, err := range t.storage.List(ctx, t.logPath(""), fmt.Sprintf("%020d", from)) {
		if err != nil {
			return nil, err
		}
		match := logFilePattern().FindStringSubmatch(entry.Name)
		if match == nil {
			continue
		}

		versionText := match[1]
		isCommit := match[2] != ""
		partCountText := match[3]
		id := checkpointID{parts: 1, name: entry.Name}
		id.version, _ = strconv.ParseInt(versionText, 10, 64)
		if partCountText != "" {
			id.parts, _ = strconv.Atoi(partCountText)
			id.name = ""
		}
		l.latestVersion = max(l.latestVersion, id.version)
		if isCommit {

			l.modTimesByVersion[id.version] = entry.ModifiedAt
		} else if entry.SizeBytes > 0 { // skip empty files, which a failed writer may leave behind
			found[id] = append(found[id], entry.Name)
		}
	}

	for id, names := range found {
		if len(names) == id.parts {
			l.checkpoints = append(l.checkpoints, checkpoint{id.version, slices.Sorted(slices.Values(names))})
		}
	}
	slices.SortFunc(l.checkpoints, func(a, b checkpoint) int {
		return cmp.Or(cmp.Compare(a.version, b.version), slices.Compare(a.partFileNames, b.partFileNames))
	})
	return l, nil
}

// checkpointAtOrBefore returns the latest checkpoint at or before the given version.
func (l *logListing) checkpointAtOrBefore(version int64) checkpoint {
	for _, c := range slices.Backward(l.checkpoints) {
		if c.version <= version {
			return c
		}
	}
	return checkpoint{version: -1}
}

// lastCheckpointHint names a recent checkpoint, so that a reader need not list the whole log. It may be stale or
// damaged.
type lastCheckpointHint struct {
	Version     int64 `json:"version"`
	ActionCount int   `json:"size"`
}

// listLogForVersion lists enough of the log to read a version. It starts at the hinted checkpoint if that one is
// usable, and otherwise lists the whole log.
func (t *Table) listLogForVersion(ctx context.Context, version int64) (*logListing, error) {
	var h lastCheckpointHint
	content, err := t.readLogFile(ctx, lastCheckpointFileName)
	isUsable := err == nil && json.Unmarshal(content, &h) == nil && h.Version > 0
	if isUsable && h.Version <= version {
		if l, err := t.listLogFrom(ctx, h.Version); err != nil || l.checkpointAtOrBefore(version).version >= 0 {
			return l, err
		}
	}
	return t.listLogFrom(ctx, 0)
}

// readLogFile returns a JSON file of the log.
func (t *Table) readLogFile(ctx context.Context, name string) ([]byte, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	file, err := t.storage.Open(ctx, t.logPath(name))
	if err != nil {
		return nil, err
	}
	defer file.Close()
	if file.Size() > maxLogFileBytes {
		return nil, t.fatalErrorf("has the log file %s of %d bytes, and the limit is %d", name, file.Size(), maxLogFileBytes)
	}

	content := make([]byte, file.Size())
	_, err = io.ReadFull(io.NewSectionReader(file, 0, file.Size()), content)
	return content, err
}

// readCommit reads a commit. If there is none, the error matches fs.ErrNotExist.
func (t *Table) readCommit(ctx context.Context, version int64) (*commit, error) {
	content, err := t.readLogFile(ctx, commitFileName(version))
	if err != nil {
		return nil, err
	}
	return t.parseCommit(version, content)
}

func (t *Table) parseCommit(version int64, content []byte) (*commit, error) {
	actions, err := parseActions(content)
	if err != nil {
		return nil, t.corruptLogErrorf("%s: %v", commitFileName(version), err)
	}
	c := &commit{version: version, actions: actions, checksum: xxhash.Sum64(content)}
	if i := slices.IndexFunc(actions, func(a action) bool { return a.CommitInfo != nil }); i >= 0 {
		c.info = *actions[i].CommitInfo
	}
	return c, nil
}

// readCommits reads the commits from version after+1 to version last. It opens them by name, because a listing can
// miss a file that is created while the listing runs.
func (t *Table) readCommits(ctx context.Context, after, last int64) (commits []*commit, _ error) {
	for actions := 0; after < last; after += maxParallelCommitReads {
		group := make([]*commit, min(last-after, maxParallelCommitReads))
		errs := make([]error, len(group))
		var reads sync.WaitGroup
		for i := range group {
			reads.Go(func() { group[i], errs[i] = t.readCommit(ctx, after+1+int64(i)) })
		}
		reads.Wait()

		for i, err := range errs {
			if errors.Is(err, fs.ErrNotExist) {
				return nil, t.fatalErrorf("no longer has version %d: %s is gone from its log", after+1+int64(i), commitFileName(after+1+int64(i)))
			} else if err != nil {
				return nil, err
			}
			actions += len(group[i].actions)
		}
		if actions > maxActions {
			return nil, t.fatalErrorf("has more than %d actions in the commits up to version %d", maxActions, last)
		}
		commits = append(commits, group...)
	}
	return commits, nil
}

// readCommitsAfter returns the commits that lead from an earlier version to a state.
func (t *Table) readCommitsAfter(ctx context.Context, after int64, s *tableState) ([]*commit, error) {
	if after >= s.checkpoint.version {
		return s.commitsSinceCheckpoint[after-s.checkpoint.version:], nil
	}
	earlier, err := t.readCommits(ctx, after, s.checkpoint.version)
	return append(earlier, s.commitsSinceCheckpoint...), err
}
