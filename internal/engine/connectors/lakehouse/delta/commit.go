package delta

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net/url"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/google/uuid"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/engine/processor"
)

// This file commits a change with optimistic concurrency control. Version N exists once the log file for N does, and
// the storage lets only one writer create that file. Commit therefore repeats these steps until it wins:
//
//  1. It loads the latest version, and stops if the writer's epoch shows that the change is committed or stale.
//  2. On the first pass, newPendingCommit converts the change to add and remove actions.
//  3. rebase checks the versions that other writers have added. An append conflicts only with an incompatible change of
//     the table's schema or protocol. A change that removes files also conflicts with any change to their partitions.
//  4. It tries to create the next version's file, which contains both the actions and the writer's new epoch.

// maxUnreadableCommitRetries limits how often a commit is retried when the next version's file exists but can't be
// read. That happens in a bucket, which reports a name as taken while another writer's request for that name is still
// in progress.
const maxUnreadableCommitRetries = 10

// millraceEngineInfo is the name by which a commit says that Millrace has made it.
const millraceEngineInfo = "Millrace"

// LastCommittedEpoch implements lake.WritableTable.
func (t *Table) LastCommittedEpoch(ctx context.Context, writer string) (int64, error) {
	s, err := t.loadLatestOrEmpty(ctx)
	if err != nil {
		return -1, err
	}
	return s.lastEpochOfWriter(writer), nil
}

func (s *tableState) lastEpochOfWriter(writer string) int64 {
	if last := s.txnsByWriter[writer]; last != nil {
		return last.Epoch
	}
	return -1
}

// FolderForNewTable implements lake.WritableTable.
func (t *Table) FolderForNewTable(context.Context) (string, error) { return t.folder, nil }

func (t *Table) loadLatestOrEmpty(ctx context.Context) (*tableState, error) {
	s, err := t.loadLatest(ctx)
	if errors.Is(err, fs.ErrNotExist) {
		return emptyState(), nil
	}
	return s, err
}

// Commit implements lake.WritableTable. It creates the log file of the next version. If another writer creates that
// file first, Commit checks the other commit for conflicts, and then tries the following version.
func (t *Table) Commit(ctx context.Context, c *lake.Change) error {
	var pc *pendingCommit
	for unreadableRetries := 0; ; {
		s, err := t.loadLatestOrEmpty(ctx)
		if err != nil {
			return err
		}
		if c.IsCommittedOrStale(s.lastEpochOfWriter(c.WriterName)) {
			return nil
		}

		if pc == nil {
			if pc, err = t.newPendingCommit(ctx, c, s); err != nil {
				return err
			}
		} else if s.version != pc.conflictFreeVersion { // another writer has won the last version
			unreadableRetries = 0
		} else { // the file exists, but the log doesn't show it yet
			unreadableRetries++
			if unreadableRetries > maxUnreadableCommitRetries {
				return fmt.Errorf("the log file %s already exists, but can't be read", t.logPath(commitFileName(s.version+1)))
			}
		}

		checkErr := c.RunPreCommitCheck(ctx)
		rebaseErr := t.rebase(ctx, pc, s)
		if err := cmp.Or(checkErr, rebaseErr); err != nil {
			return err
		}

		content := pc.encodeCommitFile(s, time.Now())
		if err := t.storage.Create(ctx, t.logPath(commitFileName(s.version+1)), content); err == nil {
			return t.recordOwnCommit(ctx, s, content)
		} else if !errors.Is(err, fs.ErrExist) {
			return err
		}
	}
}

// recordOwnCommit updates the cached state after this Table has committed the given content on top of s. It also writes
// a checkpoint if one is due.
func (t *Table) recordOwnCommit(ctx context.Context, s *tableState, content []byte) error {
	c, err := t.parseCommit(s.version+1, content)
	if err != nil {
		return err
	}
	if s, err = t.stateAfterCommits(s, c); err != nil {
		return err
	}

	t.lock.Lock()
	t.latestState = s
	t.lock.Unlock()
	t.checkpointIfDue(ctx, s)
	return nil
}

// pendingCommit is a change, converted to the log's actions.
type pendingCommit struct {
	*lake.Change
	// protocol and metadata describe the table after the commit. They are nil unless the commit sets its columns.
	protocol *protocol
	metadata *tableMetadata
	schema   *schema
	adds     []*addAction
	removes  []*addAction

	// replacedPartitions holds the partitions from which the change removes files, by partitionKey. Other writers must
	// not change them.
	replacedPartitions        map[string]bool
	filesInReplacedPartitions map[string]bool // the base snapshot's files in those partitions, by path
	conflictFreeVersion       int64           // the last version that is known not to conflict
}

// newPendingCommit converts a change to the log's actions, given the latest state.
func (t *Table) newPendingCommit(ctx context.Context, c *lake.Change, latest *tableState) (_ *pendingCommit, err error) {
	pc := &pendingCommit{
		Change:                    c,
		replacedPartitions:        map[string]bool{},
		filesInReplacedPartitions: map[string]bool{},
		conflictFreeVersion:       -1,
	}
	base := emptyState()
	if c.BaseSnapshot == nil {
		err = t.setColumns(pc, &protocol{MinReaderVersion: 1, MinWriterVersion: 2}, newMetadata(c.PartitionBy), c.Columns)
	} else {
		if base, err = t.loadBaseState(ctx, pc, latest); err != nil {
			return nil, err
		}
		pc.conflictFreeVersion = base.version
		err = t.reconcileSchema(pc, base)
	}
	if err != nil {
		return nil, err
	}

	for _, file := range c.AddedFiles {
		a, err := t.newAddAction(pc.schema, file)
		if err != nil {
			return nil, err
		}
		pc.adds = append(pc.adds, a)
		if c.ReplaceScope == lake.ReplacesPartitions {
			pc.replacedPartitions[pc.partitionKey(a)] = true
		}
	}

	if !pc.isAppend() {
		err = t.collectReplacedFiles(ctx, pc, base)
	}
	return pc, err
}

// loadBaseState returns the state of the table that a change was made for. For an append, it returns the latest state
// instead, because an append depends only on the table's columns. That matters for a stream, whose base version
// may be long gone.
func (t *Table) loadBaseState(ctx context.Context, pc *pendingCommit, latest *tableState) (*tableState, error) {
	if !pc.isAppend() {
		return t.loadSnapshotState(ctx, pc.BaseSnapshot)
	} else if latest.version < 0 {
		return nil, t.fatalErrorf("is gone")
	}
	return latest, nil
}

func (pc *pendingCommit) isAppend() bool {
	return len(pc.RemovedFiles) == 0 && pc.ReplaceScope == lake.ReplacesNothing
}

// newAddAction returns the action that adds a file.
func (t *Table) newAddAction(s *schema, file *lake.DataFile) (*addAction, error) {
	path, err := lake.ResolveConfinedPath(t.folder, file.Path)
	if err != nil {
		return nil, processor.Fatal("%v", err)
	}
	relative, _ := location.RelativePath(lake.CanonicalPath(t.folder), path)

	a := &addAction{
		Path:            escapePathAsURI(relative),
		Size:            file.SizeBytes,
		DataChange:      new(true),
		StatsJSON:       s.formatStats(file),
		PartitionValues: map[string]*string{},
	}

	for _, c := range s.partitionColumns {
		value, ok := lookUpIgnoringCase(file.PartitionValues, c.name)
		if !ok {
			return nil, t.fatalErrorf("is partitioned by %s, and the file %s has no value for it", c.name, file.Path)
		}
		if value != nil {
			text, ok := c.canonicalValue(*value)
			if *value == "" {
				return nil, t.fatalErrorf("can't have the empty text in its partition column %s, because Delta reads that as NULL: select nullif(%[1]s, '')", c.name)
			} else if !ok || c.deltaType == "binary" || !utf8.ValidString(text) {
				return nil, t.fatalErrorf("can't have the %s %.200q in its partition column %s", c.duckType(), *value, c.name)
			}
			value = &text
		}
		a.PartitionValues[c.physicalName] = value
	}
	return a, nil
}

// escapePathAsURI returns a relative path as a URI, spelled as the deltalake library would spell it. With any other
// spelling, that library fails to remove the old rows when it updates the file. Unlike the library, this function also
// escapes a colon, which could look like the end of a URI scheme.
func escapePathAsURI(path string) string {
	return deltalakeURIReplacer.Replace((&url.URL{Path: path}).EscapedPath())
}

var deltalakeURIReplacer = strings.NewReplacer("%21", "!", "%27", "'", "%28", "(", "%29", ")", ":", "%3A")

// partitionKey identifies a file's partition, regardless of how the file's writer spelled the values.
func (pc *pendingCommit) partitionKey(a *addAction) string {
	// Ignore the error. A file with invalid values gets a key that matches none of the partitions in
	// pc.replacedPartitions.
	values, _ := pc.schema.parsePartitionValues(a.PartitionValues)
	key, _ := json.Marshal(values) // can't fail: the values are strings
	return string(key)
}

func (pc *pendingCommit) replacesPartitionOf(a *addAction) bool {
	return pc.ReplaceScope == lake.ReplacesAll || pc.replacedPartitions[pc.partitionKey(a)]
}

// collectReplacedFiles finds the files of the base state that a change removes. It also records the partitions of those
// files, and all other files in these partitions, so that conflicts can be detected later.
func (t *Table) collectReplacedFiles(ctx context.Context, pc *pendingCommit, base *tableState) error {
	live, _, err := t.replayFileActions(ctx, base, "add")
	if err != nil {
		return err
	}
	wanted := map[string]bool{}
	for _, file := range pc.RemovedFiles {
		wanted[lake.CanonicalPath(file.Path)] = true
	}

	for _, a := range live {
		if _, err := base.schema.parsePartitionValues(a.PartitionValues); err != nil {
			return t.corruptLogErrorf("the file %.200q %v", a.Path, err)
		}
		if path := canonicalFilePath(t.folder, a.Path); wanted[path] || pc.replacesPartitionOf(a) {
			pc.removes = append(pc.removes, a)
			delete(wanted, path)
		}
	}
	for path := range wanted { // any path that is left over is an error
		return t.fatalErrorf("no longer has the file %s, which the job must replace: another writer has compacted, updated or deleted its rows", path)
	}

	for _, a := range pc.removes {
		pc.replacedPartitions[pc.partitionKey(a)] = true
	}
	for _, a := range live {
		if pc.replacesPartitionOf(a) {
			pc.filesInReplacedPartitions[canonicalFilePath(t.folder, a.Path)] = true
		}
	}
	return nil
}

// rebase checks that a pending commit can be applied on top of a state, and records that state's version as free of
// conflicts, so that the next call checks only newer commits.
func (t *Table) rebase(ctx context.Context, pc *pendingCommit, s *tableState) error {
	if pc.BaseSnapshot == nil && s.version < 0 {
		return nil
	} else if s.version < max(pc.conflictFreeVersion, 0) {
		return t.fatalErrorf("is gone, or has lost versions")
	}

	if err := t.reconcileSchema(pc, s); err != nil {
		return err
	}
	if len(pc.removes) > 0 && s.metadata.isPropertyTrue("delta.appendOnly") {
		return t.fatalErrorf("is append-only (delta.appendOnly), so its rows can't be replaced")
	}

	if !pc.isAppend() {
		commits, err := t.readCommitsAfter(ctx, pc.conflictFreeVersion, s)
		if err != nil {
			return err
		}
		for _, c := range commits {
			if slices.ContainsFunc(c.actions, func(a action) bool { return pc.conflictsWith(t.folder, a) }) {
				return t.fatalErrorf("was changed by another writer in version %d%s, where this job replaces rows. Nothing was committed: run the job again",
					c.version, c.formatOperationSuffix())
			}
		}
	}
	pc.conflictFreeVersion = s.version
	return nil
}

// reconcileSchema checks that a pending commit's files may be added to the table in state s. It sets pc.schema to the
// table's schema after the commit, and pc.protocol and pc.metadata to the actions that establish it, if any.
func (t *Table) reconcileSchema(pc *pendingCommit, s *tableState) error {
	partitionBy := pc.PartitionBy // without a base, another writer has just created the table
	if pc.BaseSnapshot != nil {
		partitionBy = pc.BaseSnapshot.PartitionBy
		if s.metadata.ID != pc.BaseSnapshot.TableID {
			return t.tableReplacedError()
		}
	}

	columns, ok := pc.ColumnsAfterCommit(t.toSnapshot(s))
	if !ok || !slices.Equal(s.schema.partitionBy, partitionBy) {
		return t.fatalErrorf("had its columns or partitioning changed while the job ran. Nothing was committed: run the job again")
	}
	if err := t.checkWritable(s); err != nil {
		return err
	}

	if lake.SameFields(columns, s.schema.fields) {
		pc.protocol = nil
		pc.metadata = nil
		pc.schema = s.schema
		return nil
	}
	if !lake.CanReadFields(columns, s.schema.fields) && slices.Contains(s.protocol.WriterFeatures, "clustering") {
		return t.fatalErrorf("is clustered, so Millrace can't replace its columns: give the result the table's columns and types, or write a new table")
	}
	return t.setColumns(pc, s.protocol, s.metadata, columns)
}

// setColumns makes a pending commit give other columns to a table with the given protocol and metadata.
func (t *Table) setColumns(pc *pendingCommit, p *protocol, m *tableMetadata, columns []lake.Field) (err error) {
	pc.protocol, pc.metadata, err = withColumns(p, m, columns)
	if err != nil {
		return err
	}
	pc.schema, err = parseSchema(pc.protocol, pc.metadata)
	if err != nil {
		return t.fatalErrorf("can't get the result's columns: it %v", err)
	}
	return nil
}

// conflictsWith reports whether another writer's action changes one of the partitions that the pending commit removes
// files from.
func (pc *pendingCommit) conflictsWith(folder string, a action) bool {
	if a.Remove != nil {
		return pc.filesInReplacedPartitions[canonicalFilePath(folder, a.Remove.Path)]
	}
	return a.Add != nil && pc.replacesPartitionOf(a.Add)
}

// encodeCommitFile returns the content of the commit that applies the actions on top of a state.
func (pc *pendingCommit) encodeCommitFile(s *tableState, now time.Time) []byte {
	millis := now.UnixMilli()
	mode := "Overwrite"
	if pc.isAppend() {
		mode = "Append"
	}
	// Mark an append as blind, which means that it read nothing from the table. Spark's concurrent updates then
	// don't conflict with it.
	info := &commitInfo{
		Timestamp:           millis,
		Operation:           "WRITE",
		OperationParameters: jsonObject{"mode": mode},
		IsBlindAppend:       pc.isAppend(),
		EngineInfo:          millraceEngineInfo,
	}
	if s.hasInCommitTimestamps() {
		info.InCommitTimestamp = max(millis, s.committedAt.UnixMilli()+1)
	}

	actions := []action{{CommitInfo: info}}
	if s.version < 0 {
		pc.metadata.ID = uuid.NewString()
		pc.metadata.CreatedAtMillis = &millis
	}
	if pc.metadata != nil {
		// Repeat no protocol that the table has already, because Spark's writers fail beside any protocol action.
		if pc.protocol != s.protocol {
			actions = append(actions, action{Protocol: pc.protocol})
		}
		actions = append(actions, action{Metadata: pc.metadata})
	}
	actions = append(actions, action{Txn: &txnAction{pc.WriterName, pc.Epoch, &millis}})

	for _, a := range pc.removes {
		actions = append(actions, action{Remove: &removeAction{
			Path:                a.Path,
			DeletedAtMillis:     &millis,
			DataChange:          new(true),
			HasExtendedMetadata: true,
			PartitionValues:     a.PartitionValues,
			Size:                &a.Size,
			DeletionVector:      a.DeletionVector,
		}})
	}
	for _, a := range pc.adds {
		a.ModifiedAtMillis = millis
		actions = append(actions, action{Add: a})
	}

	var content bytes.Buffer
	for _, a := range actions {
		_ = json.NewEncoder(&content).Encode(a) // can't fail: all values are valid
	}
	return content.Bytes()
}
