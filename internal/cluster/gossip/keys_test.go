package gossip

import (
	"bytes"
	"encoding/base64"
	"encoding/hex"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"
)

func TestKeys_ParseHexAndBase64(t *testing.T) {
	for _, size := range []int{16, 24, 32} {
		key := bytes.Repeat([]byte{0xa7}, size)
		for name, line := range map[string]string{
			"hex": hex.EncodeToString(key), "upper hex": strings.ToUpper(hex.EncodeToString(key)),
			"base64": base64.StdEncoding.EncodeToString(key), "base64 without padding": base64.RawStdEncoding.EncodeToString(key),
		} {
			keys, err := parseKeys([]byte("# a comment\n\n  " + line + "  \r\n"))
			if err != nil || len(keys) != 1 || !bytes.Equal(keys[0], key) {
				t.Errorf("%d bytes in %s: got %x, %v; want %x", size, name, keys, err, key)
			}
		}
	}
	a, b := NewKey(), NewKey()
	if keys, err := parseKeys([]byte(a + "\n" + b)); err != nil || len(keys) != 2 || a == b {
		t.Errorf("got %x, %v; want two different keys", keys, err)
	}
}

func TestKeys_ParseErrorNamesLineWithoutRevealingKey(t *testing.T) {
	good := NewKey()
	for text, want := range map[string]string{
		"":                                   "no key in it",
		"# only this":                        "no key in it",
		good + "\nsecret!!":                  "line 2: neither base64 nor hex",
		good + "\n\nYWJj":                    "line 3: a key of 3 bytes",
		good + "\n" + good:                   "line 2: the same key again",
		strings.Join(generateKeys(17), "\n"): "17 keys",
	} {
		_, err := parseKeys([]byte(text))
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want an error with %q", err, want)
		}
		if err != nil && strings.Contains(err.Error(), "secret") {
			t.Errorf("the error repeats the key: %v", err)
		}
	}
}

func generateKeys(n int) (keys []string) {
	for range n {
		keys = append(keys, NewKey())
	}
	return keys
}

// After any change to the key file, the keyring has exactly the file's keys, and the file's first key is the
// primary key.
func TestKeys_KeyringMatchesFileAfterReload(t *testing.T) {
	all := generateKeys(5)
	file := filepath.Join(t.TempDir(), "keys")
	rapid.Check(t, func(r *rapid.T) {
		write := func() []string {
			keys := rapid.Permutation(all).Draw(r, "keys")
			keys = keys[:rapid.IntRange(1, len(keys)).Draw(r, "how many")]
			writeKeys(t, file, keys...)
			// Keep the modification time the same, as a file system with coarse timestamps would.
			if err := os.Chtimes(file, time.Time{}, time.Unix(1, 0)); err != nil {
				r.Fatal(err)
			}
			return keys
		}
		write()
		f, err := OpenKeyFile("gossip", file, slog.New(slog.DiscardHandler))
		if err != nil {
			r.Fatal(err)
		}
		for range rapid.IntRange(1, 5).Draw(r, "changes") {
			keys := write()
			f.reloadAndLog()
			r.Log(keys)
			if got := encodedKeyringKeys(f); len(got) != len(keys) || got[0] != keys[0] || fmt.Sprint(sorted(got)) != fmt.Sprint(sorted(keys)) {
				r.Fatalf("the ring holds %v, the file %v", got, keys)
			}
		}
	})
}

func encodedKeyringKeys(f *KeyFile) (keys []string) {
	for _, k := range f.keyring.GetKeys() {
		keys = append(keys, base64.StdEncoding.EncodeToString(k))
	}
	return keys
}

func sorted(keys []string) []string { return slices.Sorted(slices.Values(keys)) }
