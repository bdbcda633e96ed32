package coordinator

import (
	"encoding/base64"
	"strings"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/contract/rpc"
)

// A page token holds the ID of the last item on the previous page. Because lists are sorted by ID, a token needs no state
// on the coordinator, and remains valid after a failover or the removal of that item.

// pagedList names the list to which a page token belongs.
type pagedList string

const (
	jobPages      pagedList = "jobs/"
	bookmarkPages pagedList = "bookmarks/"
)

var errBadPageToken = rpc.Errorf(api.Invalid, "page_token is not valid: send the next_page_token of the previous page, unchanged")

// tokenAfter returns the token of the page that follows an item.
func (list pagedList) tokenAfter(id string) string {
	return base64.RawURLEncoding.EncodeToString([]byte(string(list) + id))
}

// parseToken returns the ID in a token, or "" if the token is empty.
func (list pagedList) parseToken(token string) (lastID string, err error) {
	if token == "" {
		return "", nil
	}
	decoded, err := base64.RawURLEncoding.DecodeString(token)
	lastID, isOwn := strings.CutPrefix(string(decoded), string(list))
	if err != nil || !isOwn || lastID == "" {
		return "", errBadPageToken
	}
	return lastID, nil
}
