package fileid

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
)

// compressedPrefix is the prefix that marks a compressed file in these tests. The file's content follows it unchanged.
const compressedPrefix = "\x1f"

type stringFile struct{ *strings.Reader }

func (stringFile) Close() error { return nil }

// newListing returns a Listing of files with the given texts, which are keyed by path. Each input is given as its
// path, or as spelling=path.
func newListing(texts map[string]string, inputs ...string) (l Listing, opened map[string]bool) {
	opened = map[string]bool{}
	for _, in := range inputs {
		spelling, path, _ := strings.Cut(in, "=")
		l.InputFolders = append(l.InputFolders, &bookmarkpb.InputFolder{Path: cmp.Or(path, spelling), Spelling: spelling})
	}
	for _, path := range slices.Sorted(maps.Keys(texts)) {
		l.Files = append(l.Files, File{path, "of " + texts[path], int64(len(texts[path]))})
	}
	l.Open = func(i int) (OpenedFile, error) {
		opened[l.Files[i].Path] = true
		return stringFile{strings.NewReader(texts[l.Files[i].Path])}, nil
	}
	l.Decompress = func(i int, _ []byte) OpenedFile {
		if content, isPacked := strings.CutPrefix(texts[l.Files[i].Path], compressedPrefix); isPacked {
			return stringFile{strings.NewReader(content)}
		}
		return nil
	}
	l.ForEachParallel = func(n int, f func(int) error) (err error) {
		for i := range n {
			err = cmp.Or(err, f(i))
		}
		return err
	}
	return l, opened
}

// knownFilesAfterRun returns the known files after a run that has read all of a listing.
func knownFilesAfterRun(l Listing, withMiddle bool) *bookmarkpb.KnownFiles {
	known := &bookmarkpb.KnownFiles{Inputs: l.InputFolders}
	for i, f := range l.Files {
		file, _ := l.Open(i)
		read, _ := ComputeFingerprint(file, f.Size, withMiddle)
		known.Files = append(known.Files, &bookmarkpb.KnownFile{Path: f.Path, Version: f.Version, Read: read})
	}
	return known
}

// parseListing reads a listing such as "/in | /in/a:text".
func parseListing(s string) Listing {
	inputs, files, _ := strings.Cut(s, "|")
	texts := map[string]string{}
	for _, file := range strings.Fields(files) {
		path, text, _ := strings.Cut(file, ":")
		texts[path] = strings.ReplaceAll(text, "…", strings.Repeat("-", headTailBytes))
	}
	l, _ := newListing(texts, strings.Fields(inputs)...)
	return l
}

func formatComparison(known *bookmarkpb.KnownFiles, l Listing) string {
	c, err := Compare(known, l)
	if lost, ok := errors.AsType[*LostInputError](err); ok {
		return "lost " + lost.Folder
	}
	var words []string
	for _, m := range c.Matches {
		word := []string{"new", "unchanged", "grown", "changed"}[m.Kind]
		if m.WasRenamed {
			word += "<" + m.KnownFile.GetPath()
		}
		if m.DuplicateOf != nil {
			word += "=" + m.DuplicateOf.GetPath()
		}
		words = append(words, word)
	}
	return strings.Join(words, " ")
}

func TestCompare_ClassifiesChangesAndMoves(t *testing.T) {
	for name, c := range map[string][3]string{
		"a copy":                  {"/i | /i/a:x", "/i | /i/a:xy /i/b:x", "grown new"},
		"two copies of a rename":  {"/i | /i/a:x", "/i | /i/b:xy /i/c:x", "new unchanged</i/a"},
		"rotation over a header":  {"/i | /i/a:hx /i/b:h", "/i | /i/a:y /i/b:hx", "new unchanged</i/a"},
		"an empty file has left":  {"/i | /i/a:", "/i | /i/b:x", "new"},
		"an edit in the middle":   {"/i | /i/a:…x…", "/i | /i/a:…y…", "changed"},
		"only the middle differs": {"/i | /i/a:…x…", "/i | /i/b:…y…", "new"},
		"the parent":              {"/p/i | /p/i/a:x", "/p | /p/a:x /p/i/a:y", "unchanged</p/i/a new"},
		"a subfolder":             {"/p | /p/a:x /p/i/a:y", "/p/i | /p/i/a:z", "changed"},
		"another input":           {"/a | /a/1:x", "/b | /b/1:y", "lost /a"},
		"one more input":          {"/a | /a/1:x", "/a /b | /a/1:x /b/1:x", "unchanged new"},
		"another project":         {"i=/v/i | /v/i/a:x", "i=/w/i | /w/i/a:y /w/i/b:z", "lost /v/i"},
		"moved, and the parent":   {".=/v/i | /v/i/a:x /v/i/b:y", ".=/w | /w/i/a:x /w/i/b:z", "unchanged changed"},
		"moved, with equal files": {"/v/a /v/b | /v/a/1:x /v/b/1:x /v/b/2:y", "/w/b /w/a | /w/a/1:x /w/b/1:x /w/b/2:z", "unchanged unchanged changed"},
		"moved beside another":    {"/v/a /v/b | /v/a/1:x /v/b/1:y", "/w/a /w/b | /w/a/1:x /w/b/1:z", "unchanged changed"},
	} {
		if got := formatComparison(knownFilesAfterRun(parseListing(c[0]), true), parseListing(c[1])); got != c[2] {
			t.Errorf("%s: %s, want %s", name, got, c[2])
		}
	}
}

func TestCompare_HonorsListingOptions(t *testing.T) {
	for want, c := range map[string]struct {
		after  string
		change func(*bookmarkpb.KnownFiles, *Listing)
	}{
		"changed unchanged":    {"/v/i | /v/i/a:…y… /v/i/b:z", func(*bookmarkpb.KnownFiles, *Listing) {}},
		"new unchanged</v/i/a": {"/v/i | /v/i/a:y /v/i/a.1:…x…", func(_ *bookmarkpb.KnownFiles, l *Listing) { l.Files[1].Version = "copied" }},
		"changed":              {"/w | /w/i/a:y", func(_ *bookmarkpb.KnownFiles, l *Listing) { l.AcceptsChangedInputs = true }},
		"unchanged new":        {"/w | /w/a:…x… /w/c:z", func(_ *bookmarkpb.KnownFiles, l *Listing) { l.TreatsRenamesAsNew = true }},
		"new=/v/i/b":           {"/v/i | /v/i/c:z", func(k *bookmarkpb.KnownFiles, _ *Listing) { k.Files[1].Gone = true }},
		"grown</v/i/b":         {"/v/i | /v/i/c:zz", func(_ *bookmarkpb.KnownFiles, l *Listing) { l.EmptyFilePaths = []string{"/v/i/b"} }},
		"new new":              {"/v/j | /v/j/a:1 /v/j/b:2", func(k *bookmarkpb.KnownFiles, _ *Listing) { k.Inputs[0].OfFiles = true }},
	} {
		known, l := knownFilesAfterRun(parseListing("/v/i | /v/i/a:…x… /v/i/b:z"), false), parseListing(c.after)
		c.change(known, &l)
		if got := formatComparison(known, l); got != want {
			t.Errorf("%s: %s, want %s", c.after, got, want)
		}
	}
}

// All files have new times here, so only a name can be evidence of a rename.
func TestCompare_RenameNeedsMoreThanEqualContent(t *testing.T) {
	for after, want := range map[string]string{
		"/i/tue:xy":             "new",
		"/i/day10:xy":           "new",
		"/i/sub/day1:xy":        "new",
		"/i/day1.1:xy":          "grown</i/day1",
		"/i/day1.gz:\x1fx":      "unchanged</i/day1",
		"/i/day1:z /i/tue:xy":   "new grown</i/day1",
		"/i/tue:x":              "new=/i/day1",
		"/i/tue:\x1fx":          "new=/i/day1",
		"/i/tue:\x1fxy":         "new",
		"/i/tue:x /i/wed:x":     "new=/i/day1 new=/i/day1",
		"/i/day1:x /i/tue:x":    "unchanged new",
		"/i/day1.1:xy /i/tue:x": "grown</i/day1 new",
	} {
		known := knownFilesAfterRun(parseListing("/i | /i/day1:x"), true)
		known.Files[0].Version = "older"
		if got := formatComparison(known, parseListing("/i | "+after)); got != want {
			t.Errorf("%q: %s, want %s", after, got, want)
		}
	}
}

func TestCompare_EqualObjectVersionIsNotARename(t *testing.T) {
	before, _ := newListing(map[string]string{"s3://b/mon": "x"}, "s3://b")
	after, _ := newListing(map[string]string{"s3://b/tue": "x"}, "s3://b")
	if got := formatComparison(knownFilesAfterRun(before, true), after); got != "new=s3://b/mon" {
		t.Error(got)
	}
}

// modelFile is a file whose true identity the test's model tracks. All files have the same header, and no record
// occurs twice.
type modelFile struct {
	compressionPrefix, records string
	readBytes                  int // how many bytes of the records were read
}

func TestCompare_AgreesWithModel(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		header := strings.Repeat("h", rapid.SampledFrom([]int{0, 5, headTailBytes - 2, 2 * headTailBytes}).Draw(t, "header"))
		files, known, folder, serial := map[int]*modelFile{}, &bookmarkpb.KnownFiles{}, "/v/in", 0
		var lastTexts map[string]string
		name := func(t *rapid.T) int { return rapid.IntRange(0, 3).Draw(t, "name") }
		records := func(t *rapid.T) string {
			serial++
			return strings.Repeat(fmt.Sprintln(serial), rapid.IntRange(0, 2).Draw(t, "records"))
		}
		run := func(t *rapid.T) {
			texts, byPath := map[string]string{}, map[string]*modelFile{}
			for n, f := range files {
				if path := fmt.Sprint(folder, "/log.", n); f != nil {
					texts[path], byPath[path] = f.compressionPrefix+header+f.records, f
				}
			}
			l, opened := newListing(texts, "in="+folder)
			// A move can't be detected if all known files are gone, so accept the new input.
			l.AcceptsChangedInputs = true
			// As in a log rotation, each name stays in use, if only by an empty file.
			for n := range 4 {
				l.EmptyFilePaths = append(l.EmptyFilePaths, fmt.Sprint(folder, "/log.", n))
			}
			c, err := Compare(known, l)
			if err != nil {
				t.Fatal(err)
			}
			for i, m := range c.Matches {
				path := l.Files[i].Path
				f, done := byPath[path], 0
				if m.Kind == Grown || m.Kind == Unchanged {
					if done = int(m.KnownFile.GetRead().GetBytes()) - len(header); !m.WasCompressed {
						done -= len(f.compressionPrefix)
					}
				}
				if max(done, 0) != f.readBytes || m.Kind == Unchanged && f.readBytes < len(f.records) {
					t.Fatalf("%s is %+v, but gets the kind %d after %d bytes", path, f, m.Kind, done)
				}
				if last, was := lastTexts[path]; was && last == texts[path] && opened[path] {
					t.Fatalf("%s is unchanged, but was opened", path)
				}
				f.readBytes = len(f.records)
			}
			known, lastTexts = knownFilesAfterRun(l, true), texts
			for _, k := range c.MissingFiles {
				k.Gone, known.Files = true, append(known.Files, k)
			}
		}
		t.Repeat(map[string]func(*rapid.T){
			"run": run, "run too": run,
			"write":  func(t *rapid.T) { files[name(t)] = &modelFile{records: records(t)} },
			"delete": func(t *rapid.T) { delete(files, name(t)) },
			"move":   func(*rapid.T) { folder = "/v" + folder },
			"rotate": func(t *rapid.T) {
				files = map[int]*modelFile{0: {records: records(t)}, 1: files[0], 2: files[1], 3: files[2]}
			},
			"swap": func(t *rapid.T) {
				a, b := name(t), name(t)
				files[a], files[b] = files[b], files[a]
			},
			"grow": func(t *rapid.T) {
				if f := files[name(t)]; f != nil && f.compressionPrefix == "" {
					f.records += records(t)
				}
			},
			"compress": func(t *rapid.T) {
				if f := files[name(t)]; f != nil && f.records != "" {
					f.compressionPrefix = compressedPrefix
				}
			},
		})
	})
}
