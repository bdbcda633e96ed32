package delta

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"math"
	"slices"
	"sort"
	"strconv"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
)

// This file reconstructs a version of the table from its nearest checkpoint and the commits after it. That takes two
// stages, because a table may have millions of files. Loading a tableState reads only the checkpoint's small actions,
// such as the schema and the writers' epochs. The list of files is built by replayFileActions when it is needed.
//
// A Table caches its latest state, and brings it up to date by reading just the new commits; see catchUpWithLog.

const (
	// latestVersion, passed as a version, selects the newest one.
	latestVersion = math.MaxInt64
	// maxCatchUpCommits is the maximum number of new commits that are read one by one. For more commits, listing the
	// log is faster.
	maxCatchUpCommits = 20
)

// tableState describes one version of a table. It doesn't include the list of files from the version's checkpoint. A
// state is immutable once it has been built.
type tableState struct {
	version                int64
	committedAt            time.Time
	commitChecksum         uint64 // the checksum of the version's commit; 0 if that commit is gone
	checkpoint             checkpoint
	commitsSinceCheckpoint []*commit // all commits after the checkpoint

	protocol             *protocol
	metadata             *tableMetadata
	schema               *schema
	txnsByWriter         map[string]*txnAction
	domainMetadataByName map[string]*domainMetadata
}

func emptyState() *tableState {
	return &tableState{
		version:              -1,
		checkpoint:           checkpoint{version: -1},
		txnsByWriter:         map[string]*txnAction{},
		domainMetadataByName: map[string]*domainMetadata{},
	}
}

// applyAction applies an action to the state. It ignores actions that add or remove files.
func (s *tableState) applyAction(a action) {
	switch {
	case a.Protocol != nil:
		s.protocol = a.Protocol
		s.schema = nil
	case a.Metadata != nil:
		s.metadata = a.Metadata
		s.schema = nil
	case a.Txn != nil:
		s.txnsByWriter[a.Txn.WriterName] = a.Txn
	case a.DomainMetadata != nil && a.DomainMetadata.IsRemoved:
		delete(s.domainMetadataByName, a.DomainMetadata.Name)
	case a.DomainMetadata != nil:
		s.domainMetadataByName[a.DomainMetadata.Name] = a.DomainMetadata
	}
}

// stateAfterCommits returns the state that results from applying further commits to a state. It fails if Millrace can't
// read the resulting version.
func (t *Table) stateAfterCommits(from *tableState, commits ...*commit) (_ *tableState, err error) {
	s := new(*from)
	s.commitsSinceCheckpoint = slices.Concat(s.commitsSinceCheckpoint, commits)
	s.txnsByWriter = maps.Clone(s.txnsByWriter)
	s.domainMetadataByName = maps.Clone(s.domainMetadataByName)

	for _, c := range commits {
		for _, a := range c.actions {
			s.applyAction(a)
		}
		s.setVersionFromCommit(c)
	}

	if s.protocol == nil || s.metadata == nil {
		return nil, t.corruptLogErrorf("version %d has no protocol or no metadata", s.version)
	}
	if s.schema == nil { // applyAction has reset it, or it was never parsed
		if err := s.protocol.checkReadable(); err != nil {
			return nil, t.fatalErrorf("%v", err)
		}
		s.schema, err = parseSchema(s.protocol, s.metadata)
		if err != nil {
			return nil, t.fatalErrorf("%v", err)
		}
	}
	return s, nil
}

// setVersionFromCommit sets the state's version, checksum and time from a commit.
func (s *tableState) setVersionFromCommit(c *commit) {
	s.version = c.version
	s.commitChecksum = c.checksum
	s.committedAt = timeFromJSONMillis(c.info.Timestamp)
	if s.hasInCommitTimestamps() {
		s.committedAt = timeFromJSONMillis(c.info.InCommitTimestamp)
	}
}

// hasInCommitTimestamps reports whether the table uses in-commit timestamps. Otherwise a commit's time is the
// modification time of its file.
func (s *tableState) hasInCommitTimestamps() bool {
	hasFeature := s.protocol != nil && slices.Contains(s.protocol.WriterFeatures, "inCommitTimestamp")
	return hasFeature && s.metadata != nil && s.metadata.isPropertyTrue("delta.enableInCommitTimestamps")
}

// loadFromCheckpoint reads a version from its nearest checkpoint.
func (t *Table) loadFromCheckpoint(ctx context.Context, version int64) (*tableState, error) {
	l, err := t.listLogForVersion(ctx, version)
	switch {
	case err != nil:
		return nil, err
	case l.latestVersion < 0:
		return nil, fmt.Errorf("there is no Delta table in %s: %w", t.folder, fs.ErrNotExist)
	case version == latestVersion:
		version = l.latestVersion
	case version > l.latestVersion:
		return nil, t.fatalErrorf("has no version %d: its latest is %d", version, l.latestVersion)
	}

	s := emptyState()
	s.checkpoint = l.checkpointAtOrBefore(version)
	if _, hasFirst := l.modTimesByVersion[0]; !hasFirst && s.checkpoint.version < 0 && len(l.checkpoints) > 0 {
		return nil, t.fatalErrorf("no longer has version %d: its oldest is %d", version, l.checkpoints[0].version)
	}
	s.version = s.checkpoint.version

	if err := t.readCheckpoint(ctx, s.checkpoint, []string{"protocol", "metaData", "txn", "domainMetadata"}, s.applyAction); err != nil {
		return nil, err
	}
	// If the checkpoint is at the requested version, no commit is replayed, so read the time and checksum separately.
	if _, hasCommit := l.modTimesByVersion[version]; hasCommit && s.version == version {
		c, err := t.readCommit(ctx, version)
		if err != nil {
			return nil, t.fatalIfNotExist(err, "no longer has version %d", version)
		}
		s.setVersionFromCommit(c)
	}

	commits, err := t.readCommits(ctx, s.version, version)
	if err != nil {
		return nil, err
	}
	if s, err = t.stateAfterCommits(s, commits...); err != nil {
		return nil, err
	}
	if !s.hasInCommitTimestamps() {
		s.committedAt = l.modTimesByVersion[version]
	}
	return s, nil
}

// loadLatest returns the latest version.
func (t *Table) loadLatest(ctx context.Context) (s *tableState, err error) {
	t.lock.Lock()
	defer t.lock.Unlock()
	if t.latestState != nil {
		s, err = t.catchUpWithLog(ctx, t.latestState)
	}
	if s == nil && err == nil {
		s, err = t.loadFromCheckpoint(ctx, latestVersion)
	}
	t.latestState = s
	return s, err
}

// catchUpWithLog reads the commits after a state without listing the log. It returns nil if the log must be listed.
//
// Log cleanup always deletes the oldest commits first. So as long as the state's own commit exists, a missing next
// commit has simply not been written yet. If the state's commit is gone or different, the log was cleaned up, or the
// table was recreated.
func (t *Table) catchUpWithLog(ctx context.Context, s *tableState) (*tableState, error) {
	var commits []*commit
	for len(commits) <= maxCatchUpCommits {
		c, err := t.readCommit(ctx, s.version+1+int64(len(commits)))
		if errors.Is(err, fs.ErrNotExist) {
			break
		} else if err != nil {
			return nil, err
		}
		commits = append(commits, c)
	}

	switch own, err := t.readLogFile(ctx, commitFileName(s.version)); {
	case err != nil && !errors.Is(err, fs.ErrNotExist):
		return nil, err
	case err != nil || xxhash.Sum64(own) != s.commitChecksum || len(commits) > maxCatchUpCommits:
		return nil, nil
	case len(commits) == 0:
		return s, nil
	}
	return t.stateAfterCommits(s, commits...)
}

// loadAtVersion reads a version by its number.
func (t *Table) loadAtVersion(ctx context.Context, version int64) (*tableState, error) {
	if version < 0 || version == latestVersion {
		return nil, t.fatalErrorf("has no version %d", version)
	}
	s, err := t.loadFromCheckpoint(ctx, version)
	t.lock.Lock()
	defer t.lock.Unlock()
	t.timeTravelState = s
	return s, err
}

// loadSnapshotState returns the state of a snapshot. The snapshot may come from another process.
func (t *Table) loadSnapshotState(ctx context.Context, snapshot *lake.Snapshot) (*tableState, error) {
	t.lock.Lock()
	known := []*tableState{t.latestState, t.timeTravelState}
	t.lock.Unlock()
	for _, s := range known {
		if s != nil && s.version == snapshot.Version && s.metadata.ID == snapshot.TableID {
			return s, nil
		}
	}

	s, err := t.loadAtVersion(ctx, snapshot.Version)
	if err == nil && s.metadata.ID != snapshot.TableID {
		return nil, t.tableReplacedError()
	}
	return s, t.fatalIfNotExist(err, "is gone")
}

func (t *Table) tableReplacedError() error {
	return t.fatalErrorf("was replaced by another table while the job ran: run the job again")
}

// loadAtTime reads the last version that was committed at or before a time.
func (t *Table) loadAtTime(ctx context.Context, at time.Time) (*tableState, error) {
	s, err := t.loadLatest(ctx)
	if err != nil {
		return nil, err
	}
	l, err := t.listLogFrom(ctx, 0)
	if err != nil {
		return nil, err
	}

	versions := slices.Sorted(maps.Keys(l.modTimesByVersion))
	firstTimestamped := len(versions) // the index of the first commit with an in-commit timestamp
	if s.hasInCommitTimestamps() {
		since, _ := strconv.ParseInt(s.metadata.Configuration["delta.inCommitTimestampEnablementVersion"], 10, 64)
		firstTimestamped, _ = slices.BinarySearch(versions, since)
	}
	// In-commit timestamps always increase, so use a binary search for the commits that have them. Older commits
	// have only file modification times, which may be out of order. Those commits are scanned up to the first one
	// that is too late.
	count := firstTimestamped + sort.Search(len(versions)-firstTimestamped, func(i int) bool {
		c, failed := t.readCommit(ctx, versions[firstTimestamped+i])
		err = cmp.Or(err, failed)
		return failed != nil || timeFromJSONMillis(c.info.InCommitTimestamp).After(at)
	})
	if err != nil {
		return nil, t.fatalIfNotExist(err, "lost versions while it was read: run the job again")
	}

	isLater := func(version int64) bool { return l.modTimesByVersion[version].Truncate(time.Millisecond).After(at) }
	if i := slices.IndexFunc(versions[:firstTimestamped], isLater); count == firstTimestamped && i >= 0 {
		count = i
	}
	if count == 0 {
		return nil, t.fatalErrorf("has no version from %s or earlier", at.UTC().Format(time.RFC3339Nano))
	}
	return t.loadAtVersion(ctx, versions[count-1])
}

// replayFileActions returns the live files of a state, oldest first. It also returns the remove actions of the files
// that have not been added again. It reads only the given columns of the checkpoint.
func (t *Table) replayFileActions(
	ctx context.Context, s *tableState, columns ...string,
) (live []*addAction, removed []*removeAction, _ error) {
	// The same path with a different deletion vector is a different logical file.
	type logicalFile struct{ path, vector string }
	adds := map[logicalFile]*addAction{}
	removes := map[logicalFile]*removeAction{}
	apply := func(a action) {
		if a.Add != nil {
			file := logicalFile{canonicalFilePath(t.folder, a.Add.Path), a.Add.DeletionVector.uniqueID()}
			adds[file] = a.Add
			delete(removes, file)
		} else if a.Remove != nil {
			file := logicalFile{canonicalFilePath(t.folder, a.Remove.Path), a.Remove.DeletionVector.uniqueID()}
			removes[file] = a.Remove
			delete(adds, file)
		}
	}

	if err := t.readCheckpoint(ctx, s.checkpoint, append(columns, "sidecar"), apply); err != nil {
		return nil, nil, err
	}
	for _, c := range s.commitsSinceCheckpoint {
		for _, a := range c.actions {
			apply(a)
		}
	}

	paths := make(map[string]bool, len(adds))
	for file, a := range adds {
		if paths[file.path] {
			return nil, nil, t.corruptLogErrorf("version %d has the file %.200q twice", s.version, a.Path)
		}
		live = append(live, a)
		paths[file.path] = true
	}
	slices.SortFunc(live, func(a, b *addAction) int {
		return cmp.Or(cmp.Compare(a.ModifiedAtMillis, b.ModifiedAtMillis), cmp.Compare(a.Path, b.Path))
	})
	return live, slices.Collect(maps.Values(removes)), nil
}
