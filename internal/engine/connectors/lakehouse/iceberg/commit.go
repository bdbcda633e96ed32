package iceberg

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"net/http"
	"slices"
	"strconv"
	"time"

	"github.com/millrace/millrace/internal/base/doubling"
	"github.com/millrace/millrace/internal/base/sleep"
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/engine/processor"
)

// This file implements lake.WritableTable for a table in a REST catalog. Commits use optimistic concurrency control,
// and repeat these steps:
//
//  1. Load the table's metadata, and stop if the writer's epoch shows that the change is committed or stale.
//  2. Write the new snapshot's manifests; see append.go.
//  3. Ask the catalog to add the snapshot and set the epoch, provided that the table is still as it was in step 1.
//
// Step 1 also resolves a request whose response was lost, so a retry never adds the rows twice.

const (
	// writableFormatVersion is the only Iceberg format version that commits support.
	writableFormatVersion = 2
	// epochPropertyPrefix is the first part of the name of the table property that holds a writer's last epoch. The
	// second part is the writer's name. The epoch can't go into a snapshot's summary, because snapshots expire.
	epochPropertyPrefix = "millrace.epoch."
	// writerSummaryKey is the key in a snapshot's summary that holds the name of the snapshot's writer.
	writerSummaryKey = "millrace.writer"
	// maxCommitConflicts limits how often one commit is retried because another writer committed first.
	maxCommitConflicts = 200
	// maxCommitFailures limits how often one commit's request may fail for reasons other than a race with another
	// writer.
	maxCommitFailures = 3
	// maxCommitBackoff limits the random pause between two attempts.
	maxCommitBackoff = time.Second
)

// jsonObject is a JSON object in a request.
type jsonObject = map[string]any

// CheckWritable implements lake.WritableTable. The snapshot must come from this table's Snapshot method.
func (c *catalogTable) CheckWritable(*lake.Snapshot) error {
	m := c.cachedMetadata.Load()
	if m == nil { // no metadata is loaded yet, so leave the check to Commit
		return nil
	}
	if _, err := m.writableSchema(); err != nil || m.CurrentSnapshotID == noSnapshotID {
		return err
	}

	// An append must read the current list of manifests.
	if _, err := (manifestReader{tableMetadata: m}).resolvePath(m.snapshotsByID[m.CurrentSnapshotID].ManifestListPath); err != nil {
		return processor.Fatal("can't append to the Iceberg table %s, because %v, as with write.metadata.path: write to a new table", m.tableName, err)
	}
	return nil
}

// writableSchema returns the current schema. It returns an error if the table has a feature that an append would have
// to support.
func (m *tableMetadata) writableSchema() (*schema, error) {
	refuse := func(format string, args ...any) (*schema, error) {
		return nil, processor.Fatal("can't append to the Iceberg table %s, because it has %s: write to a new table", m.tableName, fmt.Sprintf(format, args...))
	}
	if m.FormatVersion != writableFormatVersion {
		return refuse("format version %d, and only version %d is written", m.FormatVersion, writableFormatVersion)
	}
	schema, err := m.parseSchema(m.CurrentSchemaID)
	if err != nil {
		return nil, err
	}
	if schema.fixedTypeColumn != "" {
		return refuse("the type fixed in the column %q", schema.fixedTypeColumn)
	}

	fields, known := m.partitionSpecsByID[m.DefaultSpecID]
	if !known {
		return nil, corruptFileError(m.filePath, fmt.Errorf("it lacks its partition spec %d", m.DefaultSpecID))
	}
	for _, f := range fields {
		c, isColumn := schema.columnByFieldID(f.SourceFieldID)
		switch _, isKnown := parseTransform(f.Transform, c.typ); {
		case f.Transform == voidTransform:
		case !isColumn:
			return refuse("partitions by the nested field %q", f.Name)
		case f.Transform != identityTransform && !isKnown:
			return refuse("the partition transform %.40s of the column %q, which Millrace doesn't know", f.Transform, c.name)
		}
	}
	return schema, nil
}

// LastCommittedEpoch implements lake.WritableTable.
func (c *catalogTable) LastCommittedEpoch(ctx context.Context, writer string) (int64, error) {
	m, err := c.loadMetadata(ctx)
	if errors.Is(err, fs.ErrNotExist) {
		return -1, nil
	} else if err != nil {
		return 0, err
	}
	return m.lastEpochOfWriter(writer)
}

func (m *tableMetadata) lastEpochOfWriter(writer string) (int64, error) {
	text, has := m.Properties[epochPropertyPrefix+writer]
	if !has {
		return -1, nil
	}
	epoch, err := strconv.ParseInt(text, 10, 64)
	if err != nil {
		return 0, corruptFileError(m.filePath, fmt.Errorf("its property %s is not a number", epochPropertyPrefix+writer))
	}
	return epoch, nil
}

// WasRolledBack implements lake.WritableTable. It looks for the writer's last snapshot among the ancestors of the
// current one.
func (c *catalogTable) WasRolledBack(ctx context.Context, writer string) (bool, error) {
	m, err := c.loadMetadata(ctx)
	if err != nil {
		return false, err
	}
	var own *snapshot
	for _, s := range m.snapshotsByID {
		if s.Summary[writerSummaryKey] == writer && (own == nil || s.SequenceNumber > own.SequenceNumber) {
			own = s
		}
	}

	s := m.snapshotsByID[m.CurrentSnapshotID]
	for range m.Snapshots { // bound the loop, because a damaged table may have a cycle
		switch {
		case own == nil || s == own:
			return false, nil
		case s == nil || s.ParentID == nil || s.SequenceNumber < own.SequenceNumber:
			return true, nil
		}
		s = m.snapshotsByID[*s.ParentID]
		if s == nil { // the parent snapshot has expired
			break
		}
	}
	return false, nil
}

// WereAllFilesReplaced implements lake.WritableTable. It relies on the snapshots' summaries.
func (c *catalogTable) WereAllFilesReplaced(ctx context.Context, writer string) (bool, error) {
	m, err := c.loadMetadata(ctx)
	if err != nil {
		return false, err
	}

	s := m.snapshotsByID[m.CurrentSnapshotID]
	for range m.Snapshots { // bound the loop, because a damaged table may have a cycle
		if s == nil || s.ParentID == nil || s.Summary[writerSummaryKey] == writer {
			break
		}
		keepsNone := s.Summary["total-data-files"] == cmp.Or(s.Summary["added-data-files"], "0")
		if keepsNone && s.hasNonzeroSummary("deleted-data-files") && s.Summary["operation"] != "replace" {
			return true, nil
		}
		s = m.snapshotsByID[*s.ParentID]
	}
	return false, nil
}

// FolderForNewTable implements lake.WritableTable. It asks the catalog to stage the table without creating it, so that
// the catalog chooses the folder.
func (c *catalogTable) FolderForNewTable(ctx context.Context) (string, error) {
	placeholder := jsonObject{"type": "struct", "fields": []jsonObject{{"id": 1, "name": "id", "type": "long", "required": false}}}
	m, err := c.createTable(ctx, jsonObject{"schema": placeholder, "stage-create": true})
	if httpStatusCode(err) == http.StatusConflict { // another job has just created the table
		m, err = c.loadMetadata(ctx)
	}
	if err != nil {
		return "", err
	}
	return m.tableFolder, nil
}

// createTable asks the catalog to create a table. It also creates a missing namespace, just as other outputs create a
// missing folder.
func (c *catalogTable) createTable(ctx context.Context, request jsonObject) (*tableMetadata, error) {
	paths, err := c.loadEndpointPaths(ctx)
	if err != nil {
		return nil, err
	}

	request["name"] = c.tableName
	request["properties"] = jsonObject{"format-version": strconv.Itoa(writableFormatVersion), lake.CreatedByMillraceProperty: "true"}
	m, err := c.requestTableMetadata(ctx, paths.tables, request)
	if httpStatusCode(err) != http.StatusNotFound {
		return m, err
	}

	// Create each level of the namespace. Only the last level's error matters, because its parents may exist already.
	for level := range c.namespace {
		err := c.sendWithTokenRefresh(ctx, paths.namespaces, jsonObject{"namespace": c.namespace[:level+1]}, nil)
		if isLast := level == len(c.namespace)-1; err != nil && isLast && httpStatusCode(err) != http.StatusConflict {
			return nil, err
		}
	}
	return c.requestTableMetadata(ctx, paths.tables, request)
}

// loadOrCreateTable returns the table's metadata, and creates an empty table if there is none. If the process dies
// before it appends, the next attempt appends to that empty table.
func (c *catalogTable) loadOrCreateTable(ctx context.Context, change *lake.Change) (*tableMetadata, error) {
	m, err := c.loadMetadata(ctx)
	if !errors.Is(err, fs.ErrNotExist) {
		return m, err
	} else if change.BaseSnapshot != nil {
		return nil, processor.Fatal("%s was dropped while the job ran: run the job again", c.displayURL)
	}

	schema, err := toIcebergSchema(change.Columns)
	if err != nil {
		return nil, err
	}
	spec := partitionSpec{Fields: []partitionField{}}
	for i, name := range change.PartitionBy {
		at := slices.IndexFunc(change.Columns, func(f lake.Field) bool { return f.Name == name })
		if at < 0 {
			return nil, processor.Fatal("%s has no column %q to partition by", c.displayURL, name)
		}
		spec.Fields = append(spec.Fields, partitionField{
			ID:            firstPartitionFieldID + int32(i),
			Name:          name,
			SourceFieldID: change.Columns[at].ID,
			Transform:     "identity",
		})
	}

	// Stage the table first, to learn how the catalog spells the folder, for example with abfss:// or file:. Then
	// create it with that spelling.
	if m, err = c.createTable(ctx, jsonObject{"schema": schema, "stage-create": true}); err == nil {
		m, err = c.createTable(ctx, jsonObject{"schema": schema, "partition-spec": spec, "location": m.toCatalogPath(change.Folder)})
	}
	// The table may exist despite the error, if another writer created it first or the response was lost.
	if err != nil {
		if m, loadErr := c.loadMetadata(ctx); loadErr == nil {
			return m, nil
		}
	}
	return m, err
}

// columnsAfterCommit returns the columns that the table has after a change. It fails unless the table can still take
// the change's files.
func (m *tableMetadata) columnsAfterCommit(change *lake.Change) ([]lake.Field, error) {
	current, err := m.snapshotAt(lake.SnapshotSelector{})
	if err != nil {
		return nil, err
	}

	base := change.BaseSnapshot
	if base == nil {
		base = &lake.Snapshot{TableID: current.TableID, Folder: change.Folder, PartitionBy: change.PartitionBy}
	}
	if current.TableID != base.TableID {
		return nil, m.tableReplacedError()
	}
	columns, ok := change.ColumnsAfterCommit(current)
	if !ok || !slices.Equal(current.PartitionBy, base.PartitionBy) || current.Folder != base.Folder {
		return nil, processor.Fatal("another writer has changed the columns, the partitioning or the folder of %s while the job ran: run the job again", m.tableName)
	}
	return columns, nil
}

// Commit implements lake.WritableTable.
//
// One request adds the snapshot and sets the writer's epoch. The request is conditional: the table's current
// snapshot must still be the one at which the epoch was read. So at most one request for an epoch succeeds, no
// matter how late it arrives. After any failure, the epoch in the table tells whether the commit succeeded.
func (c *catalogTable) Commit(ctx context.Context, change *lake.Change) error {
	if len(change.RemovedFiles) > 0 || change.ReplaceScope != lake.ReplacesNothing {
		return processor.Fatal("Millrace only appends to Iceberg tables, and can't replace files in %s: write to a new table, or to a Delta table", c.displayURL)
	}

	a := &appendCommit{change: change, snapshotID: rand.Int64()}
	var previous *tableMetadata
	var failure error
	for races, failures := 0, 0; ; {
		m, err := c.loadOrCreateTable(ctx, change)
		if err != nil {
			return err
		}
		if last, err := m.lastEpochOfWriter(change.WriterName); err != nil || change.IsCommittedOrStale(last) {
			return err
		}

		if previous != nil {
			// Decide whether the last attempt lost a race. The status alone is not enough, because catalogs return
			// different statuses for a stale request. So also check whether the table has changed.
			if m.LastSequenceNumber != previous.LastSequenceNumber || httpStatusCode(failure) == http.StatusConflict {
				races++
			} else {
				failures++
			}
		}
		// A fatal error is final, unless a lost race explains it.
		isRefused := errors.As(failure, new(*processor.Failure)) && failures > 0
		if isRefused || failures == maxCommitFailures || races == maxCommitConflicts {
			return failure
		}

		if err := change.RunPreCommitCheck(ctx); err != nil {
			return err
		}
		request, err := a.writeSnapshotFiles(ctx, manifestReader{m, c.storage, c.extraFolders})
		if err != nil {
			return err
		}
		previous = m
		failure = c.sendWithTokenRefresh(ctx, c.cachedPaths.Load().table, request, nil)
		if failure == nil {
			return nil
		}

		// Back off exponentially, with jitter. A lost race doubles the limit, and any other failure multiplies it by 8.
		backoff := doubling.Delay(10*time.Millisecond, maxCommitBackoff, races+3*failures)
		if err := sleep.For(ctx, rand.N(backoff)); err != nil {
			return err
		}
	}
}
