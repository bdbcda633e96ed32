package iceberg

import (
	"bytes"
	"context"
	"crypto/rand"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	ice "github.com/apache/iceberg-go"

	"github.com/millrace/millrace/internal/engine/lake"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/location"
)

// A stream adds a manifest with each commit, and every reader opens all of them. So a commit merges our own small
// manifests once there are enough. The list then grows only with the number of files.
const (
	ownManifestPrefix  = "millrace-"
	smallManifestBytes = 256 << 10
	mergeAt            = 32
)

// appending writes the manifests and the manifest list of one commit.
type appending struct {
	change *lake.Change
	id     int64 // of the new snapshot

	// These belong to the latest attempt.
	reader
	schema *ice.Schema
	spec   ice.PartitionSpec

	added ice.ManifestFile // the manifest of the new files, which later attempts reuse
}

// prepare writes the files for a snapshot after the table's current one, and returns the request that commits it.
func (a *appending) prepare(ctx context.Context, r reader) (request object, err error) {
	if a.schema, err = r.writable(); err != nil {
		return nil, err
	}
	if err := r.checkUnchanged(a.change); err != nil {
		return nil, err
	}
	a.reader, a.spec = r, avroSpec(r.SpecID, r.specs[r.SpecID])
	s := snapshot{ID: a.id, Sequence: r.LastSequence + 1, TimeMs: max(time.Now().UnixMilli(), r.UpdatedMs), SchemaID: &r.SchemaID}
	parent := r.byID[r.Current]
	var manifests []ice.ManifestFile
	if parent != nil {
		s.Parent = &parent.ID
		if manifests, err = r.manifests(ctx, parent); err != nil {
			return nil, err
		}
	}
	if manifests, err = a.merge(ctx, manifests); err != nil {
		return nil, err
	}
	if len(a.change.Add) > 0 {
		if err := a.writeAdded(ctx); err != nil {
			return nil, err
		}
		manifests = slices.Insert(manifests, 0, a.added)
	}
	var list bytes.Buffer
	if err := ice.WriteManifestList(writtenFormat, &list, s.ID, s.Parent, &s.Sequence, 0, manifests); err != nil {
		return nil, err
	}
	path := a.newPath(fmt.Sprintf("snap-%d-", s.ID))
	s.List, s.Summary = r.spell(path), summary(parent, a.change)
	return a.request(s), r.storage.Create(ctx, path, list.Bytes())
}

func (a *appending) request(s snapshot) object {
	return object{
		"requirements": []object{
			{"type": "assert-table-uuid", "uuid": a.UUID},
			{"type": "assert-ref-snapshot-id", "ref": "main", "snapshot-id": s.Parent},
			{"type": "assert-current-schema-id", "current-schema-id": a.SchemaID},
			{"type": "assert-default-spec-id", "default-spec-id": a.SpecID},
		},
		"updates": []object{
			{"action": "add-snapshot", "snapshot": s},
			a.moveMain(s.ID),
			{"action": "set-properties", "updates": object{epochProperty + a.change.Writer: strconv.FormatInt(a.change.Epoch, 10)}},
		},
	}
}

// moveMain returns the update that makes a snapshot the current one. It repeats the branch's rules of retention,
// because the update would erase them.
func (a *appending) moveMain(id int64) object {
	update := object{}
	for name, value := range a.Refs.Main {
		update[name] = value
	}
	update["action"], update["ref-name"], update["type"], update["snapshot-id"] = "set-snapshot-ref", "main", "branch", id
	return update
}

// summary returns the summary of an append. Engines plan with its totals.
func summary(parent *snapshot, change *lake.Change) map[string]string {
	added := map[string]int64{"data-files": int64(len(change.Add)), "records": 0, "files-size": 0, "delete-files": 0, "position-deletes": 0, "equality-deletes": 0}
	for _, f := range change.Add {
		added["records"] += f.Rows
		added["files-size"] += f.Size
	}
	s := map[string]string{"operation": "append", "engine-name": "millrace"}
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

// avroSpec returns a spec whose names are valid in Avro, as in Iceberg's own library. Readers match the fields by ID.
func avroSpec(id int32, fields []ice.PartitionField) ice.PartitionSpec {
	fields = slices.Clone(fields)
	for i, f := range fields {
		var name strings.Builder
		for at, r := range f.Name {
			switch isDigit := '0' <= r && r <= '9'; {
			case isDigit && at == 0:
				name.WriteString("_" + string(r))
			case isDigit, r == '_', 'a' <= r|0x20 && r|0x20 <= 'z':
				name.WriteRune(r)
			default:
				fmt.Fprintf(&name, "_x%X", r)
			}
		}
		fields[i].Name = name.String()
	}
	return ice.NewPartitionSpecID(int(id), fields...)
}

func (a *appending) newPath(prefix string) string {
	return location.Join(a.folder, metadataFolder, prefix+strings.ToLower(rand.Text())+".avro")
}

// spell returns a path in the table's bucket or file system as the catalog spells such paths, so that other
// engines find it with their settings.
func (m *metadata) spell(path string) string {
	theirs, ours := strings.TrimRight(m.Location, "/"), m.folder
	key := location.Of(ours).Key
	if rest, isSameStore := strings.CutPrefix(path, strings.TrimSuffix(ours, key)); isSameStore && strings.HasSuffix(theirs, key) {
		return strings.TrimSuffix(theirs, key) + rest
	}
	return path
}

// writeManifest writes a manifest with the entries that a function adds.
func (a *appending) writeManifest(ctx context.Context, fill func(*ice.ManifestWriter) error) (ice.ManifestFile, error) {
	var content bytes.Buffer
	w, err := ice.NewManifestWriter(writtenFormat, &content, a.spec, a.schema, a.id)
	if err != nil { // the library gives all decimals one name in Avro
		return nil, processor.Fatal("can't write the partitions of %s (%v): DECIMAL columns that it is partitioned by must all have one type", a.name, err)
	}
	if err := fill(w); err != nil {
		return nil, err
	}
	if err := w.Close(); err != nil {
		return nil, err
	}
	path := a.newPath(ownManifestPrefix)
	if err := a.storage.Create(ctx, path, content.Bytes()); err != nil {
		return nil, err
	}
	return w.ToManifestFile(a.spell(path), int64(content.Len()))
}

// merge replaces our own small manifests by one, if there are enough of them.
func (a *appending) merge(ctx context.Context, manifests []ice.ManifestFile) ([]ice.ManifestFile, error) {
	var small, others []ice.ManifestFile
	for _, m := range manifests {
		isOwn := strings.HasPrefix(location.Base(m.FilePath()), ownManifestPrefix)
		if isOwn && m.PartitionSpecID() == a.SpecID && m.Length() < smallManifestBytes {
			small = append(small, m)
		} else {
			others = append(others, m)
		}
	}
	if len(small) < mergeAt {
		return manifests, nil
	}
	merged, err := a.writeManifest(ctx, func(w *ice.ManifestWriter) error {
		return inOrder(ctx, small, func(ctx context.Context, m ice.ManifestFile) (live []ice.ManifestEntry, err error) {
			err = a.entries(ctx, m, func(e ice.ManifestEntry) error {
				live = append(live, e) // our manifests have no deleted entries
				return nil
			})
			return live, err
		}, w.Existing)
	})
	return slices.Insert(others, 0, merged), err
}

// writeAdded writes the manifest of the new files, unless an earlier attempt has.
func (a *appending) writeAdded(ctx context.Context) (err error) {
	if a.added != nil && a.added.PartitionSpecID() == a.SpecID {
		return nil
	}
	a.added, err = a.writeManifest(ctx, func(w *ice.ManifestWriter) error {
		for _, f := range a.change.Add {
			d, err := a.dataFile(f)
			if err != nil {
				return processor.Fatal("add %s to %s: %v", f.Path, a.name, err)
			}
			if err := w.Add(ice.NewManifestEntry(ice.EntryStatusADDED, &a.id, nil, nil, d)); err != nil {
				return err
			}
		}
		return nil
	})
	return err
}

func (a *appending) dataFile(f *lake.File) (ice.DataFile, error) {
	path, err := lake.Within(a.folder, f.Path)
	if err != nil {
		return nil, err
	}
	partition := map[int]any{}
	for _, field := range a.spec.Fields() {
		c, _ := a.schema.FindFieldByID(field.SourceID())
		text, has := f.Values[c.Name]
		if !has {
			return nil, fmt.Errorf("it has no value for the partition column %q", c.Name)
		}
		if partition[field.FieldID] = nil; text != nil {
			value, err := parseValue(c.Type, *text)
			if err != nil {
				return nil, fmt.Errorf("the partition column %q: %w", c.Name, err)
			}
			partition[field.FieldID] = value.Any()
		}
	}
	b, err := ice.NewDataFileBuilder(a.spec, ice.EntryContentData, a.spell(path), ice.ParquetFile, partition, nil, nil, f.Rows, f.Size)
	if err != nil {
		return nil, err
	}
	values, nulls, nans, lower, upper := map[int]int64{}, map[int]int64{}, map[int]int64{}, map[int][]byte{}, map[int][]byte{}
	for _, c := range a.schema.Fields() {
		bounds, has := f.Bounds[c.Name]
		if _, isNested := c.Type.(ice.NestedType); !has || isNested {
			continue
		}
		if values[c.ID] = f.Rows; bounds.Nulls >= 0 {
			nulls[c.ID] = bounds.Nulls
		}
		encodeBound(lower, c, bounds.Min)
		if encodeBound(upper, c, bounds.Max); isFloat(c.Type) && upper[c.ID] != nil {
			nans[c.ID] = 0 // NaN is above every upper bound
		}
	}
	return b.ValueCounts(values).NullValueCounts(nulls).NaNValueCounts(nans).LowerBoundValues(lower).UpperBoundValues(upper).Build(), nil
}

// encodeBound adds a bound, unless Iceberg can't express it.
func encodeBound(bounds map[int][]byte, c ice.NestedField, text *string) {
	if text == nil || len(*text) > maxBoundBytes || c.Type == (ice.UUIDType{}) {
		return
	}
	if f, err := strconv.ParseFloat(*text, 64); isFloat(c.Type) && (err != nil || math.IsNaN(f)) {
		return
	}
	if value, err := parseValue(c.Type, *text); err == nil {
		if encoded, err := value.MarshalBinary(); err == nil && len(encoded) > 0 {
			bounds[c.ID] = encoded
		}
	}
}
