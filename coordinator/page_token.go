package coordinator

import (
	"encoding/base64"
	"strings"

	"github.com/millrace/millrace/internal/contract/rpc"
)

// A page token holds the ID of the last item on the previous page. Because lists are sorted by ID, a token needs no
// state on the coordinator, and remains valid after a failover or the removal of that item.

// pageTokenKind names the list to which a page token belongs.
type pageTokenKind string

const (
	jobPageTokens      pageTokenKind = "jobs/"
	bookmarkPageTokens pageTokenKind = "bookmarks/"
)

var errBadPageToken = rpc.InvalidFieldf("page_token", "page_token is not valid: send the next_page_token of the previous page, unchanged")

// nextPageToken returns the token of the page that follows an item.
func (kind pageTokenKind) nextPageToken(id string) string {
	return base64.RawURLEncoding.EncodeToString([]byte(string(kind) + id))
}

// parseToken returns the ID in a token, or "" if the token is empty.
func (kind pageTokenKind) parseToken(token string) (lastID string, err error) {
	if token == "" {
		return "", nil
	}
	decoded, err := base64.RawURLEncoding.DecodeString(token)
	lastID, isSameKind := strings.CutPrefix(string(decoded), string(kind))
	if err != nil || !isSameKind || lastID == "" {
		return "", errBadPageToken
	}
	return lastID, nil
}
