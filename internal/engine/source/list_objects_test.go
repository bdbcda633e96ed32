package source

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"iter"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/storage/bucket"
)

// fakeListingBucket is a fake bucket of empty objects. It counts how many pages its listings return.
type fakeListingBucket struct {
	bucket.Bucket
	keys           []string // all keys, in the order in which they are listed
	listablePrefix string   // the prefix that may be listed
	pageCount      atomic.Int64
}

func newFakeListingBucket(keys ...string) *fakeListingBucket {
	return &fakeListingBucket{keys: slices.Compact(slices.Sorted(slices.Values(keys)))}
}

func (b *fakeListingBucket) Stat(_ context.Context, key string) (bucket.Object, error) {
	if !slices.Contains(b.keys, key) {
		return bucket.Object{}, &bucket.Error{Kind: fs.ErrNotExist}
	}
	return bucket.Object{Key: key}, nil
}

func (b *fakeListingBucket) List(_ context.Context, prefix, after string, oneLevel bool) iter.Seq2[bucket.Object, error] {
	return func(yield func(bucket.Object, error) bool) {
		if b.pageCount.Add(1); !strings.HasPrefix(prefix, b.listablePrefix) {
			yield(bucket.Object{}, &bucket.Error{Kind: fs.ErrPermission})
			return
		}
		listed := map[string]bool{}
		for _, key := range b.keys {
			rest, inside := strings.CutPrefix(key, prefix)
			o := bucket.Object{Key: key}
			if name, _, deeper := strings.Cut(rest, "/"); deeper && oneLevel {
				o = bucket.Object{Key: prefix + name + "/", IsFolder: true}
			}
			if !inside || o.Key <= after || listed[o.Key] {
				continue
			}
			if listed[o.Key] = true; len(listed) > keysPerPage && len(listed)%keysPerPage == 1 {
				b.pageCount.Add(1)
			}
			if !yield(o, nil) {
				return
			}
		}
	}
}

// findKeys returns the keys that match a source's path or pattern.
func (b *fakeListingBucket) findKeys(ctx context.Context, entry string) (keys []string, err error) {
	l := &objectLister{url: location.Parse("s3://b/" + entry), bucket: b, commits: newCommitDetector(nil), totalObjectCount: new(atomic.Int64), skippedHidden: map[string]bool{}, lakeLogCandidates: map[string]bool{}}
	if err := l.findObjects(ctx); err != nil {
		return nil, err
	}
	for _, f := range l.files {
		keys = append(keys, location.Parse(f.GetPath()).Key)
	}
	return keys, checkObjectsNotInLakeTable(ctx, nil, []*objectLister{l})
}

func TestListObjects_MatchesLikeLocalFiles(t *testing.T) {
	random, folder := rand.New(rand.NewPCG(1, 2)), t.TempDir()
	pathOf := func(depth int, names ...string) (path string) {
		for range depth {
			path += names[random.IntN(len(names))] + "/"
		}
		return path
	}
	var keys []string
	for range 60 {
		key := filepath.Join(pathOf(random.IntN(4), "a", "a-b", "b", "_h", "_y=1", "[a]"), pathOf(1, "a.csv", "b c.csv", ".x.csv", "_SUCCESS", "ü+%20.txt", "*.txt"))
		path := filepath.Join(folder, key)
		if err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o700), os.WriteFile(path, nil, 0o600)); err != nil {
			t.Fatal(err)
		}
		keys = append(keys, key)
	}
	b := newFakeListingBucket(keys...)
	for range 300 {
		entry := strings.TrimSuffix(pathOf(random.IntN(4), "a", "a*", "*", "**", "**", "?", "_h", "_*", ".*", "[a]", "{a,b}", "{a/b,b}", "*.csv", "*.txt", "a.csv"), "/")
		files, _ := ListWithoutStats(t.Context(), &pb.Source{Files: []string{folder + "/" + entry}}, Options{})
		var want []string
		for _, f := range files {
			want = append(want, strings.TrimPrefix(f.GetPath(), folder+"/"))
		}
		if got, err := b.findKeys(t.Context(), entry); !slices.Equal(got, want) {
			t.Errorf("%s:\n got %q (%v)\nwant %q", entry, got, err, want)
		}
		scope, _ := NewPathScope(&pb.Source{Files: []string{"s3://b/" + entry}})
		// Such an entry can be read both as a literal name and as a pattern.
		isAmbiguous := strings.Contains(entry, "[a]") || strings.Contains(entry, "*.txt")
		for _, key := range keys {
			has := scope.Contains("s3://b/" + key)
			if has != slices.Contains(want, key) && !(has && isAmbiguous) || scope.Contains("s3://b2/"+key) {
				t.Errorf("the scope of %s is wrong about %s", entry, key)
			}
		}
	}
}

func TestListObjects_RequestsFewPages(t *testing.T) {
	keys := []string{"large/0.csv", "large/z.csv"}
	for i := range 6000 {
		keys = append(keys, fmt.Sprintf("large/%d/%d.csv", i%4, i), fmt.Sprintf("small/%d/x.csv", i))
	}
	for _, c := range []struct {
		entry, listable string
		files, pages    int
	}{
		{"large", "large/", 6002, 10},
		{"large/*.csv", "large/", 2, 3},
		{"large/[3]/*", "large/", 1500, 5},
		{"small/*/x.csv", "small/", 6000, 7},
		{"small/59*", "small/59", 111, 2},
		{"small/7/x.csv", "nothing", 1, 1},
	} {
		b := newFakeListingBucket(keys...)
		b.listablePrefix = c.listable
		if got, err := b.findKeys(t.Context(), c.entry); err != nil || len(got) != c.files || int(b.pageCount.Load()) > c.pages {
			t.Errorf("%+v: %d files in %d pages, %v", c, len(got), b.pageCount.Load(), err)
		}
	}
}

func TestListObjects_SkipsFolderPlaceholders(t *testing.T) {
	b := newFakeListingBucket("e", "e-1", "e/a.csv", "e/sub", "e/sub.csv", "e/sub/b.csv", "p/_y=1/a.csv", "p/_millrace-a=1/a.csv", "h/_a.csv")
	const all = "[e/a.csv e/sub/b.csv e/sub.csv]"
	for entry, want := range map[string]string{
		"e": all, "e/": all, "e/*": all, "e/**": all, "e/sub": "[e/sub/b.csv]", "e-1": "[e-1]", "e/s?b": "[e/sub/b.csv]",
		"p": "[p/_y=1/a.csv]", "p/*/*.csv": "[p/_y=1/a.csv]", "h": "--hidden", "h/*.csv": "--hidden",
	} {
		if got, err := b.findKeys(t.Context(), entry); !strings.Contains(fmt.Sprint(got, err), want) {
			t.Errorf("%s: got %v, %v, want %s", entry, got, err, want)
		}
	}
}

func TestListObjects_RejectsLakeTableFiles(t *testing.T) {
	b := newFakeListingBucket("d/_delta_log/0.json", "d/y=1/a.parquet", "d/part-0.parquet", "i/metadata/v1.metadata.json", "i/data/y=1/a.parquet", "i/data/a.avro",
		"p/metadata/notes.txt", "p/data/a.parquet", "t.parquet/_delta_log/0.json", "t.parquet/a.parquet")
	for entry, want := range map[string]string{
		"d": "Delta", "d/y=1": "Delta", "d/part-*": "Delta", "**/*.parquet": "Delta", "i": "Iceberg", "i/data/*/*.parquet": "Iceberg", "i/data/*.avro": "Iceberg",
		"d/part-0.parquet": "<nil>", "d/_delta_log": "<nil>", "p/data": "<nil>", "t.parquet": "write delta_scan(",
	} {
		if _, err := b.findKeys(t.Context(), entry); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%s: got %v, want %s", entry, err, want)
		}
	}
}

// A bucket with a hierarchical namespace lists a/ before a-b/, although "/" sorts after "-". The listing must not
// depend on the order.
func TestListObjects_ToleratesUnsortedKeys(t *testing.T) {
	b := &fakeListingBucket{}
	for _, folder := range []string{"a", "a-b"} {
		for i := range keysPerPage + 1 {
			b.keys = append(b.keys, fmt.Sprintf("%s/%04d", folder, i))
		}
	}
	if got, err := b.findKeys(t.Context(), ""); !slices.Equal(got, b.keys) {
		t.Errorf("%d of %d files, %v", len(got), len(b.keys), err)
	}
}
