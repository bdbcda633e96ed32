//go:build linux && cgo

package modeltest

import (
	"compress/gzip"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/tests/must"
)

// This file models which records an incremental job has processed. It identifies a file by its *inputFile pointer,
// which survives appends and renames but not a replacement of the content. The model therefore knows for certain which
// records are new, whereas Millrace has to infer that from names, sizes and content.

// saleRecord is a record of an incremental sequence's input.
type saleRecord struct {
	id, amount int
	shop       string
	sourceFile *inputFile // set once a run has processed the sale
}

func (s saleRecord) timestamp() string {
	return fmt.Sprintf("2026-01-31 %02d:%02d:00", s.amount%3, s.amount%60)
}

// inputFile is an input file. It keeps its identity when it grows or is renamed.
type inputFile struct {
	sales               []saleRecord
	halfWrittenSale     *saleRecord // a last sale of which only half the line is written so far; may be nil
	isCompressed        bool
	isPossibleDuplicate bool // the file has exactly the content of a deleted file
	processedCount      int  // how many of the sales earlier runs have processed
}

func (f *inputFile) encode(format string) string {
	text, line := "id,shop,n,ts\n", "%d,%s,%d,%s\n"
	if format == "jsonl" {
		text, line = "", `{"id":%d,"shop":"%s","n":%d,"ts":"%s"}`+"\n"
	}

	spell := func(s saleRecord) string { return fmt.Sprintf(line, s.id, s.shop, s.amount, s.timestamp()) }
	for _, s := range f.sales {
		text += spell(s)
	}
	if f.halfWrittenSale != nil {
		whole := spell(*f.halfWrittenSale)
		text += whole[:len(whole)/2]
	}

	if !f.isCompressed {
		return text
	}
	var packed strings.Builder
	w := gzip.NewWriter(&packed)
	must.Get(w.Write([]byte(text)))
	must.Do(w.Close())
	return packed.String()
}

// incrementalModel is the model of a series of --incremental runs. It has the input files, and the records that the
// output should reflect.
type incrementalModel struct {
	filesByName          map[string]*inputFile   // the current input files, by name
	filesSeenByLastRun   map[string]*inputFile   // the files that the last run saw, by their name at that time
	processedSalesByFile map[string][]saleRecord // the processed records, by the name that their file had at the time

	hasSkippedChange bool // the output lacks the new content of a changed file
}

func (m *incrementalModel) fileNames() []string { return slices.Sorted(maps.Keys(m.filesByName)) }

// resetProgress models the effect of --overwrite, or of switching to another output.
func (m *incrementalModel) resetProgress() {
	m.filesSeenByLastRun, m.processedSalesByFile = map[string]*inputFile{}, map[string][]saleRecord{}
	m.hasSkippedChange = false
	for _, file := range m.filesByName {
		file.processedCount, file.isPossibleDuplicate = 0, false
	}
}

// possibleDuplicateFiles returns the names of the files that are left out until the user says whether they are new.
func (m *incrementalModel) possibleDuplicateFiles() []string {
	return slices.DeleteFunc(m.fileNames(), func(name string) bool { return !m.filesByName[name].isPossibleDuplicate })
}

// resolvePossibleDuplicates models the effect of --if-changed add and skip on files that may repeat others.
func (m *incrementalModel) resolvePossibleDuplicates(add, skip bool) {
	for _, name := range m.possibleDuplicateFiles() {
		file := m.filesByName[name]
		file.isPossibleDuplicate = !add && !skip
		if skip {
			file.processedCount, m.hasSkippedChange = len(file.sales), true
		}
	}
}

// changedFiles returns the names of the files whose content was replaced since the last run. It skips a name if the
// earlier file was only renamed, and still exists.
func (m *incrementalModel) changedFiles() []string {
	present := slices.Collect(maps.Values(m.filesByName))
	return slices.DeleteFunc(m.fileNames(), func(name string) bool {
		return m.filesByName[name].processedCount > 0 || m.filesSeenByLastRun[name] == nil ||
			slices.Contains(present, m.filesSeenByLastRun[name])
	})
}

// hasUnchangedFile reports whether any file is still as the last run saw it.
func (m *incrementalModel) hasUnchangedFile() bool {
	return slices.ContainsFunc(m.fileNames(), func(name string) bool {
		file := m.filesByName[name]
		return m.filesSeenByLastRun[name] == file && file.processedCount == len(file.sales)
	})
}

// changedFilePolicy specifies what a run does with a file whose content was replaced.
type changedFilePolicy int

const (
	deferChangedFile   changedFilePolicy = iota // the file waits until the user chooses what to do
	skipChangedFile                             // the new content is ignored
	addChangedRows                              // the new content is added to the rows of the old content
	replaceChangedRows                          // the new content replaces the rows of the old content
	upsertByID                                  // a new sale replaces the sale with the same ID
	replaceOutputFile                           // each input file has its own output file, which is replaced
)

// applyRun updates the model for a successful run, which processes the new records.
func (m *incrementalModel) applyRun(policy changedFilePolicy) {
	changed := m.changedFiles()
	for name, file := range m.filesByName {
		fresh := file.sales[file.processedCount:]

		// Decide which records to add, and drop those that they replace.
		switch isChanged := slices.Contains(changed, name); {
		case file.isPossibleDuplicate, isChanged && policy == deferChangedFile:
			continue
		case isChanged && policy == skipChangedFile:
			fresh, m.hasSkippedChange = nil, true
		case isChanged && policy == replaceChangedRows:
			m.dropProcessedSales(func(old saleRecord) bool { return old.sourceFile == m.filesSeenByLastRun[name] })
		case policy == replaceOutputFile:
			m.processedSalesByFile[name], fresh = nil, file.sales
		case policy == upsertByID:
			m.dropProcessedSales(func(old saleRecord) bool {
				return slices.ContainsFunc(fresh, func(s saleRecord) bool { return s.id == old.id })
			})
		}

		for _, s := range fresh {
			s.sourceFile = file
			m.processedSalesByFile[name] = append(m.processedSalesByFile[name], s)
		}
		maps.DeleteFunc(m.filesSeenByLastRun, func(_ string, other *inputFile) bool { return other == file })
		m.filesSeenByLastRun[name], file.processedCount = file, len(file.sales)
	}
}

// dropProcessedSales takes some sales out of the output.
func (m *incrementalModel) dropProcessedSales(isOutdated func(saleRecord) bool) {
	for name, taken := range m.processedSalesByFile {
		m.processedSalesByFile[name] = slices.DeleteFunc(taken, isOutdated)
	}
}

// queryOverProcessedSales wraps a query so that its input is all records that the runs have processed.
func (m *incrementalModel) queryOverProcessedSales(query string) string {
	var rows []string
	for _, s := range slices.Concat(slices.Collect(maps.Values(m.processedSalesByFile))...) {
		rows = append(rows, fmt.Sprintf("(%d, '%s', %d, TIMESTAMP '%s')", s.id, s.shop, s.amount, s.timestamp()))
	}
	return fmt.Sprintf("(WITH input(id, shop, n, ts) AS (VALUES %s) %s)", strings.Join(rows, ", "), query)
}
