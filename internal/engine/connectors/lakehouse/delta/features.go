package delta

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
)

// This file decides whether Millrace may read a table, and whether it may write to it. Delta's protocol requires a
// program to refuse a table that needs a feature which the program lacks. Otherwise a reader could return wrong rows,
// and a writer could violate a constraint.

// From these protocol versions on, a table lists its features explicitly. Older versions imply a fixed set of
// features, and the lists below include all of them.
const (
	featuresReaderVersion = 3
	featuresWriterVersion = 7
)

// supportedReaderFeatures lists the supported reader features. The variant features are accepted here, but a column of
// type variant is refused.
var supportedReaderFeatures = []string{
	"columnMapping", "deletionVectors", "timestampNtz", "timestampWithoutTimezone", "typeWidening", "typeWidening-preview",
	"v2Checkpoint", "vacuumProtocolCheck", "variantType", "variantType-preview", "variantShredding", "variantShredding-preview",
}

// supportedWriterFeatures lists the writer features that are supported in addition to supportedReaderFeatures. Some of
// them may be enabled, but are refused if the table actually uses them. A change data feed is supported because commits
// that add and remove whole files need no change files.
var supportedWriterFeatures = []string{
	"allowColumnDefaults", "appendOnly", "changeDataFeed", "checkConstraints", "checkpointProtection", "clustering",
	"domainMetadata", "generatedColumns", "identityColumns", "inCommitTimestamp", "invariants",
}

// unsupportedColumnRules maps keys in a column's metadata to the rule that a writer would have to enforce or compute.
var unsupportedColumnRules = map[string]string{
	"delta.invariants":           "an invariant",
	"delta.generationExpression": "generated values",
	"delta.identity.start":       "identity values",
	"CURRENT_DEFAULT":            "a default value",
	"__CHAR_VARCHAR_TYPE_STRING": "a limited length",
}

// featuresByWriterVersion lists the features that each older writer version adds to those of the versions before it.
// Column mapping is missing, because it depends on the reader version.
var featuresByWriterVersion = [featuresWriterVersion][]string{
	2: {"appendOnly", "invariants"},
	3: {"checkConstraints"},
	4: {"changeDataFeed", "generatedColumns"},
	6: {"identityColumns"},
}

// withFeature returns a protocol that also has a feature for readers and writers. It returns p itself if p has that
// feature. The protocol must be writable.
func (p *protocol) withFeature(feature string) *protocol {
	if slices.Contains(p.ReaderFeatures, feature) {
		return p
	}

	// A protocol that lists features must also list those that its older version numbers implied.
	added := []string{feature}
	if p.MinReaderVersion == 2 {
		added = append(added, "columnMapping")
	}
	writers := p.WriterFeatures
	if p.MinWriterVersion < featuresWriterVersion {
		writers = slices.Concat(featuresByWriterVersion[:p.MinWriterVersion+1]...)
	}
	return &protocol{
		MinReaderVersion: featuresReaderVersion,
		MinWriterVersion: featuresWriterVersion,
		ReaderFeatures:   slices.Concat(p.ReaderFeatures, added),
		WriterFeatures:   slices.Concat(writers, featuresNotIn(added, writers)),
	}
}

func (p *protocol) checkReadable() error {
	if p.MinReaderVersion < 1 || p.MinReaderVersion > featuresReaderVersion {
		return fmt.Errorf("needs a reader of version %d, and Millrace reads versions 1 to %d", p.MinReaderVersion, featuresReaderVersion)
	}
	if unknown := featuresNotIn(p.ReaderFeatures, supportedReaderFeatures); len(unknown) > 0 {
		return fmt.Errorf("has features that Millrace can't read: %.200s", strings.Join(unknown, ", "))
	}
	return nil
}

func featuresNotIn(features, known []string) []string {
	return slices.DeleteFunc(slices.Clone(features), func(f string) bool { return slices.Contains(known, f) })
}

// CheckWritable implements lake.WritableTable. It reads the log only if the snapshot is from another Table.
func (t *Table) CheckWritable(snapshot *lake.Snapshot) error {
	s, err := t.loadSnapshotState(context.Background(), snapshot)
	if err != nil {
		return err
	}
	return t.checkWritable(s)
}

func (t *Table) checkWritable(s *tableState) error {
	if obstacle := cmp.Or(s.protocol.whyNotWritable(), s.metadata.whyNotWritable(), s.schema.whyNotWritable); obstacle != "" {
		return t.fatalErrorf("has %.200s, so Millrace can't write to it: write to another table, and insert its rows with Spark", obstacle)
	}
	return nil
}

// whyNotWritable names the feature that keeps Millrace from writing to the table, or returns "".
func (p *protocol) whyNotWritable() string {
	if p.MinWriterVersion < 1 || p.MinWriterVersion > featuresWriterVersion {
		return fmt.Sprintf("the writer version %d", p.MinWriterVersion)
	}
	if unknown := featuresNotIn(p.WriterFeatures, slices.Concat(supportedReaderFeatures, supportedWriterFeatures)); len(unknown) > 0 {
		return "the feature " + strings.Join(unknown, " and ")
	}
	return ""
}

// whyNotWritable names the setting that keeps Millrace from writing to the table, or returns "".
func (m *tableMetadata) whyNotWritable() string {
	if m.columnMappingMode() != "none" {
		return "column mapping"
	}
	for _, key := range slices.Sorted(maps.Keys(m.Configuration)) {
		if name, ok := strings.CutPrefix(sqlname.FoldCase(key), "delta.constraints."); ok {
			return "the constraint " + name
		}
	}
	return ""
}

// columnMappingMode returns the table's column mapping mode, which says how columns are found in files: "none" (by the
// column's own name), "name" (by a physical name) or "id".
func (m *tableMetadata) columnMappingMode() string {
	return sqlname.FoldCase(cmp.Or(m.Configuration["delta.columnMapping.mode"], "none"))
}

func (m *tableMetadata) isPropertyTrue(property string) bool {
	return sqlname.Equal(m.Configuration[property], "true")
}
