package iceberg

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/engine/processor"
)

// This file writes the files of a new snapshot. In Iceberg, a snapshot refers to one manifest list, the list refers to
// manifests, and each manifest lists data files. An append therefore writes:
//
//  1. A manifest with the new data files.
//  2. A manifest list with that manifest and those of the parent snapshot.
//
// Neither is visible until the catalog accepts the request from newCommitRequest. If another writer commits first,
// catalogTable.Commit tries again, with a new list and the same manifest.

// A stream adds a manifest with each commit, and every reader must open all of them. So a commit merges Millrace's
// own small manifests once there are enough. The manifest list then grows with the number of files, and not with
// the number of commits.
const (
	millraceManifestPrefix    = "millrace-"
	maxMergeableManifestBytes = 256 << 10
	minManifestsToMerge       = 32
)

// appendCommit writes the manifests and the manifest list of one commit.
type appendCommit struct {
	change     *lake.Change
	snapshotID int64 // the ID of the new snapshot

	// These fields are set anew for each attempt to commit.
	manifestReader
	schema         *schema
	sequenceNumber int64

	addedFilesManifest *manifest // the manifest of the new files, which later attempts reuse
}

// writeSnapshotFiles writes the manifest files for a new snapshot on top of the table's current snapshot. It returns
// the catalog request that commits the new snapshot.
func (a *appendCommit) writeSnapshotFiles(ctx context.Context, r manifestReader) (request jsonObject, err error) {
	a.schema, err = r.writableSchema()
	if err != nil {
		return nil, err
	}
	columns, err := r.columnsAfterCommit(a.change)
	if err != nil {
		return nil, err
	}
	if !lake.SameFields(columns, a.schema.columns) {
		a.schema, err = a.schema.withAddedFields(columns)
		if err != nil {
			return nil, err
		}
	}

	a.manifestReader = r
	a.sequenceNumber = r.LastSequenceNumber + 1
	s := snapshot{
		ID:              a.snapshotID,
		SequenceNumber:  a.sequenceNumber,
		TimestampMillis: max(time.Now().UnixMilli(), r.UpdatedAtMillis),
		SchemaID:        &a.schema.id,
	}

	// Collect the snapshot's manifests: the new one, followed by those of the parent.
	parent := r.snapshotsByID[r.CurrentSnapshotID]
	var manifests []*manifest
	if parent != nil {
		s.ParentID = &parent.ID
		if manifests, err = r.readManifestList(ctx, parent); err != nil {
			return nil, err
		}
	}
	if manifests, err = a.mergeSmallManifests(ctx, manifests); err != nil {
		return nil, err
	}
	if len(a.change.AddedFiles) > 0 {
		if err := a.writeAddedFilesManifest(ctx); err != nil {
			return nil, err
		}
		manifests = slices.Insert(manifests, 0, a.addedFilesManifest)
	}

	header := map[string]string{"snapshot-id": fmt.Sprint(s.ID), "sequence-number": fmt.Sprint(s.SequenceNumber), "parent-snapshot-id": "null"}
	if parent != nil {
		header["parent-snapshot-id"] = fmt.Sprint(parent.ID)
	}
	list, err := encodeAvroFile(manifestListSchema(), header, manifests)
	// Writing can fail because manifests from a list in format version 1 may lack the counts that version 2
	// requires.
	if err != nil {
		return nil, processor.Fatal("can't append to %s, because its manifest list is incomplete (%v): rewrite it, as with Spark's rewrite_manifests", r.tableName, err)
	}

	path := a.newAvroPath(fmt.Sprintf("snap-%d-", s.ID))
	s.ManifestListPath = r.toCatalogPath(path)
	s.Summary = newSnapshotSummary(parent, a.change)
	return a.newCommitRequest(s), r.storage.Create(ctx, path, list)
}

// newCommitRequest returns the request that adds a snapshot, makes it current, and sets the writer's epoch. Its
// requirements make the catalog refuse it if the table has changed since its metadata was read.
func (a *appendCommit) newCommitRequest(s snapshot) jsonObject {
	requirements := []jsonObject{
		{"type": "assert-table-uuid", "uuid": a.UUID},
		{"type": "assert-ref-snapshot-id", "ref": "main", "snapshot-id": s.ParentID},
		{"type": "assert-current-schema-id", "current-schema-id": a.CurrentSchemaID},
		{"type": "assert-default-spec-id", "default-spec-id": a.DefaultSpecID},
	}

	var updates []jsonObject
	if a.schema.id != a.CurrentSchemaID {
		const lastAdded = -1
		requirements = append(requirements, jsonObject{"type": "assert-last-assigned-field-id", "last-assigned-field-id": a.LastFieldID})
		updates = []jsonObject{
			{"action": "add-schema", "schema": a.schema.rawJSON, "last-column-id": lake.MaxFieldID(a.schema.columns)},
			{"action": "set-current-schema", "schema-id": lastAdded},
		}
	}

	updates = append(updates,
		jsonObject{"action": "add-snapshot", "snapshot": s},
		a.newMainBranchUpdate(s.ID),
		jsonObject{"action": "set-properties", "updates": jsonObject{epochPropertyPrefix + a.change.WriterName: strconv.FormatInt(a.change.Epoch, 10)}},
	)
	return jsonObject{"requirements": requirements, "updates": updates}
}

// newMainBranchUpdate returns the update that makes a snapshot the current one. The update repeats the branch's
// retention settings, because it would otherwise erase them.
func (a *appendCommit) newMainBranchUpdate(id int64) jsonObject {
	update := jsonObject{}
	for name, value := range a.RefsByName[mainBranch] {
		update[name] = value
	}
	update["action"] = "set-snapshot-ref"
	update["ref-name"] = "main"
	update["type"] = "branch"
	update["snapshot-id"] = id
	return update
}

// newSnapshotSummary returns the snapshot summary for an append. Other engines use its totals for query planning.
func newSnapshotSummary(parent *snapshot, change *lake.Change) map[string]string {
	added := map[string]int64{
		"data-files": int64(len(change.AddedFiles)), "records": 0, "files-size": 0, "delete-files": 0, "position-deletes": 0, "equality-deletes": 0,
	}
	for _, f := range change.AddedFiles {
		added["records"] += f.RowCount
		added["files-size"] += f.SizeBytes
	}

	s := map[string]string{"operation": "append", "engine-name": "millrace", writerSummaryKey: change.WriterName}
	for name, n := range added {
		if n > 0 {
			s["added-"+name] = strconv.FormatInt(n, 10)
		}
		if parent == nil {
			s["total-"+name] = strconv.FormatInt(n, 10)
		} else if before, err := strconv.ParseInt(parent.Summary["total-"+name], 10, 64); err == nil {
			s["total-"+name] = strconv.FormatInt(before+n, 10)
		}
	}
	return s
}

func (a *appendCommit) newAvroPath(prefix string) string {
	return location.Join(a.tableFolder, metadataFolder, prefix+strings.ToLower(rand.Text())+".avro")
}

// toCatalogPath rewrites a path, such as s3://b/t/x to s3a://b/t/x, to use the same scheme and prefix as the table's
// location in the catalog, so that other engines can open it with their settings. A path outside the table's bucket or
// file system is returned unchanged.
func (m *tableMetadata) toCatalogPath(path string) string {
	catalogFolder := strings.TrimRight(m.Location, "/")
	canonicalFolder := m.tableFolder
	key := location.Parse(canonicalFolder).Key
	rest, isSameStore := strings.CutPrefix(path, strings.TrimSuffix(canonicalFolder, key))
	if isSameStore && strings.HasSuffix(catalogFolder, key) {
		return strings.TrimSuffix(catalogFolder, key) + rest
	}
	return path
}

// mergeSmallManifests combines the small manifests that Millrace has written into one manifest, if there are enough of
// them.
func (a *appendCommit) mergeSmallManifests(ctx context.Context, manifests []*manifest) ([]*manifest, error) {
	var small, others []*manifest
	for _, m := range manifests {
		isOwn := strings.HasPrefix(location.Base(m.Path), millraceManifestPrefix)
		if isOwn && m.PartitionSpecID == a.DefaultSpecID && m.SizeBytes < maxMergeableManifestBytes {
			small = append(small, m)
		} else {
			others = append(others, m)
		}
	}
	if len(small) < minManifestsToMerge {
		return manifests, nil
	}

	var all []*manifestEntry
	err := readParallelInOrder(ctx, small, func(ctx context.Context, m *manifest) (live []*manifestEntry, err error) {
		err = a.forEachEntry(ctx, m, func(e *manifestEntry) error {
			if e.Status != statusDeleted {
				e.Status = statusExisting
				live = append(live, e)
			}
			return a.widenPartitionValues(&e.File)
		})
		return live, err
	}, func(e *manifestEntry) error {
		all = append(all, e)
		return nil
	})
	if err != nil {
		return nil, err
	}

	merged, err := a.writeManifest(ctx, all)
	return slices.Insert(others, 0, merged), err
}

// widenPartitionValues converts a file's partition values to the current types of their columns.
func (a *appendCommit) widenPartitionValues(d *dataFile) (err error) {
	for i, f := range a.partitionSpecsByID[a.DefaultSpecID] {
		c, _ := a.schema.columnByFieldID(f.SourceFieldID)
		t := transformResultType(f.Transform, c)
		if text, _ := t.formatValue(d.partitionValues[i]); d.partitionValues[i] != nil {
			d.partitionValues[i], err = t.parseValue(text)
			if err != nil {
				return corruptFileError(d.Path, err)
			}
		}
	}
	return nil
}

// writeAddedFilesManifest writes the manifest of the new files, unless an earlier attempt has written it. Its entries
// inherit their sequence number from the manifest list, so the manifest can be reused after a lost race.
func (a *appendCommit) writeAddedFilesManifest(ctx context.Context) (err error) {
	if a.addedFilesManifest != nil && a.addedFilesManifest.PartitionSpecID == a.DefaultSpecID {
		a.addedFilesManifest.SequenceNumber = a.sequenceNumber
		a.addedFilesManifest.MinSequenceNumber = a.sequenceNumber
		return nil
	}

	var entries []*manifestEntry
	for _, f := range a.change.AddedFiles {
		e := &manifestEntry{Status: statusAdded, SnapshotID: &a.snapshotID}
		e.File, err = a.toManifestFile(f)
		if err != nil {
			return processor.Fatal("add %s to %s: %v", f.Path, a.tableName, err)
		}
		entries = append(entries, e)
	}
	a.addedFilesManifest, err = a.writeManifest(ctx, entries)
	return err
}

// toManifestFile converts a new data file to its description in a manifest.
func (a *appendCommit) toManifestFile(f *lake.DataFile) (d dataFile, err error) {
	path, err := lake.ResolveConfinedPath(a.tableFolder, f.Path)
	if err != nil {
		return d, err
	}
	d = dataFile{
		Path:            a.toCatalogPath(path),
		Format:          "PARQUET",
		RowCount:        &f.RowCount,
		SizeBytes:       f.SizeBytes,
		partitionValues: make([]any, len(a.partitionSpecsByID[a.DefaultSpecID])),
	}

	for i, field := range a.partitionSpecsByID[a.DefaultSpecID] {
		c, _ := a.schema.columnByFieldID(field.SourceFieldID)
		name := c.name
		if field.Transform == voidTransform {
			continue
		} else if field.Transform != identityTransform {
			name = newComputedPartition(c, field.Transform).Name
		}
		if text, has := f.PartitionValues[name]; !has {
			return d, fmt.Errorf("it has no value for the partition column %q, because another writer has changed the partitioning or renamed a column: run the job again; for a stream, first undo that change until the stream has started", name)
		} else if text != nil {
			d.partitionValues[i], err = transformResultType(field.Transform, c).parseValue(*text)
			if err != nil {
				return d, fmt.Errorf("the partition column %q: %w", name, err)
			}
		}
	}

	for _, c := range a.schema.columns {
		if b, has := f.BoundsByColumn[c.Name]; has && len(c.Children) == 0 {
			d.addStatistics(c.ID, primitiveFromDuckType(c.Type), b)
		}
	}
	return d, nil
}

func (d *dataFile) addStatistics(id int32, t primitiveType, b lake.ColumnBounds) {
	d.ValueCounts = append(d.ValueCounts, columnStatistic[int64]{id, *d.RowCount})
	if b.NullCount >= 0 {
		d.NullCounts = append(d.NullCounts, columnStatistic[int64]{id, b.NullCount})
	}
	if lower := t.encodeBound(b.Min); len(lower) > 0 {
		d.LowerBounds = append(d.LowerBounds, columnStatistic[[]byte]{id, lower})
	}
	if upper := t.encodeBound(b.Max); len(upper) > 0 {
		d.UpperBounds = append(d.UpperBounds, columnStatistic[[]byte]{id, upper})
		if t.isFloat() {
			// Record that the column has no NaN. If it had one, there would be no upper bound, because NaN is the
			// greatest value.
			d.NaNCounts = append(d.NaNCounts, columnStatistic[int64]{id, 0})
		}
	}
}

// encodeBound converts the text of a bound to Iceberg's binary form. It returns nil if Iceberg can't express the
// bound.
func (t primitiveType) encodeBound(text *string) []byte {
	if text == nil || len(*text) > maxBoundBytes || t.name == "uuid" {
		return nil
	}
	value, err := t.parseValue(*text)
	if err != nil || isNaN(value) {
		return nil
	}
	return t.encodeValue(value)
}

// writeManifest writes a manifest. Either all of its entries have the status "added", or all have the status
// "existing".
func (a *appendCommit) writeManifest(ctx context.Context, entries []*manifestEntry) (*manifest, error) {
	spec := append([]partitionField{}, a.partitionSpecsByID[a.DefaultSpecID]...)
	m := &manifest{
		PartitionSpecID:    a.DefaultSpecID,
		SequenceNumber:     a.sequenceNumber,
		MinSequenceNumber:  a.sequenceNumber,
		AddedSnapshotID:    &a.snapshotID,
		PartitionSummaries: &[]partitionSummary{},
	}

	// Count the files and rows by status, for the manifest list.
	var files [statusDeleted + 1]int32
	var rows [statusDeleted + 1]int64
	for _, e := range entries {
		files[e.Status]++
		rows[e.Status] += *e.File.RowCount
		m.MinSequenceNumber = min(m.MinSequenceNumber, *cmp.Or(e.DataSequenceNumber, &a.sequenceNumber))
		e.File.Partition = map[string]any{}
	}
	m.AddedFileCount = &files[statusAdded]
	m.ExistingFileCount = &files[statusExisting]
	m.DeletedFileCount = &files[statusDeleted]
	m.AddedRowCount = &rows[statusAdded]
	m.ExistingRowCount = &rows[statusExisting]
	m.DeletedRowCount = &rows[statusDeleted]

	// Give the entries their partition values, and derive the Avro field and the range of each partition field.
	var partition []jsonObject
	for i, f := range spec {
		c, _ := a.schema.columnByFieldID(f.SourceFieldID)
		name := sanitizeAvroName(f.Name)
		values := make([]any, len(entries))
		for j, e := range entries {
			values[j] = e.File.partitionValues[i]
			e.File.Partition[name] = values[j]
		}
		t := transformResultType(f.Transform, c)
		if f.Transform == "day" { // other writers mark the number as a date
			t = primitiveType{name: "date"}
		}
		partition = append(partition, optionalAvroField(f.ID, name, t.avroType(f.ID)))
		*m.PartitionSummaries = append(*m.PartitionSummaries, t.summarizePartition(values))
	}

	specText, _ := json.Marshal(spec) // can't fail: it has only numbers and text
	content, err := encodeAvroFile(manifestSchema(partition), map[string]string{
		"content": "data", "schema": string(a.schema.rawJSON), "schema-id": fmt.Sprint(a.schema.id),
		"partition-spec": string(specText), "partition-spec-id": fmt.Sprint(a.DefaultSpecID),
	}, entries)
	if err != nil {
		return nil, processor.Fatal("write a manifest of %s: %v", a.tableName, err)
	}

	path := a.newAvroPath(millraceManifestPrefix)
	m.Path = a.toCatalogPath(path)
	m.SizeBytes = int64(len(content))
	return m, a.storage.Create(ctx, path, content)
}
