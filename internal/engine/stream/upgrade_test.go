package stream

import (
	"bytes"
	"encoding/json"
	"io/fs"
	"os"
	"reflect"
	"strconv"
	"testing"

	"github.com/millrace/millrace/internal/engine/stream/sources"
	"github.com/millrace/millrace/internal/tests/must"
)

// storedJSONTypes maps the beginning of each kind of JSON that a stream stores to the type that decodes it.
var storedJSONTypes = map[string]reflect.Type{
	`{"Name":"`:     reflect.TypeFor[committedOffsets](), // or only its progress, in a checkpoint
	`{"Bookmark":"`: reflect.TypeFor[deadLetterLogRef](),
	`{"File":"`:     reflect.TypeFor[loggedDeadLetter](),
	`{"Inputs":[`:   reflect.TypeFor[sources.KnownFiles](),
}

// The decoder silently skips a field that was renamed or deleted, and many fields matter only in rare situations. So
// this test searches the files of all fixtures for JSON, and checks that every value survives being decoded.
func TestUpgrade_KeepsEveryStoredJSONField(t *testing.T) {
	releases := os.DirFS("../../tests/e2e/testdata/releases")
	found := map[string]bool{}
	must.OK(t, fs.WalkDir(releases, ".", func(path string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		data := must.Get(fs.ReadFile(releases, path))
		for start, storedType := range storedJSONTypes {
			for rest := data; bytes.Contains(rest, []byte(start)); rest = rest[len(start):] {
				rest = rest[bytes.Index(rest, []byte(start)):]
				var stored json.RawMessage
				if json.NewDecoder(bytes.NewReader(rest)).Decode(&stored) != nil { // compressed, or split into frames
					continue
				}

				found[start] = true
				decoded := reflect.New(storedType).Interface()
				must.OK(t, json.Unmarshal(stored, decoded))
				kept := jsonLeaves(must.Get(json.Marshal(decoded)))
				for field, value := range jsonLeaves(stored) {
					if kept[field] != value {
						t.Errorf("%s has %v in the field %s, but %s decodes it as %v", path, value, field, storedType, kept[field])
					}
				}
			}
		}
		return nil
	}))
	if len(found) < len(storedJSONTypes) {
		t.Errorf("the fixtures contain only these kinds of JSON: %v", found)
	}
}

// jsonLeaves returns the strings, numbers and booleans in a JSON value, by their paths.
func jsonLeaves(text []byte) map[string]any {
	leaves := map[string]any{}
	var add func(path string, value any)
	add = func(path string, value any) {
		switch value := value.(type) {
		case map[string]any:
			for name, member := range value {
				add(path+"/"+name, member)
			}
		case []any:
			for i, element := range value {
				add(path+"/"+strconv.Itoa(i), element)
			}
		default:
			leaves[path] = value
		}
	}

	decoder := json.NewDecoder(bytes.NewReader(text))
	decoder.UseNumber()
	var value any
	must.Do(decoder.Decode(&value))
	add("", value)
	return leaves
}
