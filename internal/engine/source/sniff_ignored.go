package source

import (
	"unique"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/format"
)

// Some files declare in their metadata how their values should be interpreted, in ways that Millrace's readers ignore.
// This file detects these declarations and warns the user, because the job may see other values than the writer
// intended.

// ignoredFileFeature is something that a file can declare, and that the readers ignore. The fields are the values of
// note.IgnoredMeaning.
type ignoredFileFeature struct{ name, effectOnRows, advice string }

var (
	avroEvolutionFeature = ignoredFileFeature{
		name:         "the aliases and defaults of other files' Avro schemas",
		effectOnRows: "the rows have NULL in",
		advice:       "use coalesce if you need these values",
	}
	avroLogicalTypesFeature = ignoredFileFeature{
		name:         "unknown or invalid logical types of Avro",
		effectOnRows: "the rows have the stored numbers or bytes in",
		advice:       "convert these values in a query",
	}
)

// newWarning returns the warning for the given files and columns.
func (f ignoredFileFeature) newWarning(files string, columns []string) *pb.Note {
	change := f.effectOnRows + " the column"
	if len(columns) > 1 {
		change += "s"
	}
	return note.IgnoredMeaning.New("meaning", f.name, "files", files, "change", change, "columns", note.JoinTruncated(columns), "advice", f.advice)
}

// warnIgnoredFeatures warns about each ignored feature that changes the values of some file.
func (s *sniffer) warnIgnoredFeatures() {
	if s.options.OnNote == nil {
		return
	}
	schemas := s.distinctAvroSchemas()
	if len(schemas) == 0 {
		return
	}
	unresolved, ignored := format.LookupCodec(pb.Format_FORMAT_AVRO).InspectSchemas(schemas)
	s.warnIfFeatureUsed(avroEvolutionFeature, func(t fileTraits) []string { return unresolved[t.avroSchema] })
	s.warnIfFeatureUsed(avroLogicalTypesFeature, func(t fileTraits) []string { return ignored[t.avroSchema] })
}

// warnIfFeatureUsed gives one warning for all files in which columnsIn finds affected columns.
func (s *sniffer) warnIfFeatureUsed(feature ignoredFileFeature, columnsIn func(fileTraits) []string) {
	var files, columns []string
	listed := map[string]bool{}
	for i, t := range s.fileTraits {
		affected := columnsIn(t)
		if len(affected) > 0 {
			files = append(files, s.fragments[i].GetName())
		}
		for _, name := range affected {
			if !listed[name] {
				listed[name] = true
				columns = append(columns, name)
			}
		}
	}

	if len(files) > 0 {
		s.options.OnNote(feature.newWarning(note.FormatCountSuchAs(len(files), "file", "files")+" "+files[0], columns))
	}
}

// distinctAvroSchemas returns the distinct schemas of the Avro files.
func (s *sniffer) distinctAvroSchemas() (schemas []string) {
	seen := map[string]bool{"": true}
	for _, t := range s.fileTraits {
		if !seen[t.avroSchema] {
			seen[t.avroSchema] = true
			schemas = append(schemas, t.avroSchema)
		}
	}
	return schemas
}

// recordIgnoredFeatures records the schema of an Avro file.
func (t *fileTraits) recordIgnoredFeatures(stored *arrow.Schema) {
	if t.format == pb.Format_FORMAT_AVRO {
		text, _ := stored.Metadata().GetValue(format.AvroSchemaKey)
		t.avroSchema = unique.Make(text).Value() // files with one schema share its text
	}
}
