package kv

import (
	"context"
	"errors"
	"io"
	"iter"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"dynamo.rs/kv/internal/pb"
)

// The size and timeouts of one segment of a listing. A node reports its progress every half second.
const (
	segmentKeys           = 10_000
	segmentTimeout        = 10 * time.Second
	segmentAttemptTimeout = 2 * time.Second
)

// Keys yields all live keys with the prefix, in ring order. The iteration ends after the first error.
func (c *Client) Keys(ctx context.Context, prefix string) iter.Seq2[string, error] {
	return func(yield func(string, error) bool) {
		request := &pb.ListKeysRequest{Bucket: c.bucket, Prefix: []byte(prefix), Limit: segmentKeys}
		for {
			var segment *pb.ListKeysResponse
			err := c.do(ctx, "keys", prefix, func(o *operation) (err error) {
				o.setTimeouts(segmentTimeout, segmentAttemptTimeout)
				segment, err = o.listSegment(request)
				return err
			})
			if err != nil {
				yield("", err)
				return
			}
			for _, key := range segment.GetKeys() {
				if !yield(string(key), nil) {
					return
				}
			}
			if len(segment.GetNextPageToken()) == 0 {
				return
			}
		}
	}
}

// listSegment reads the next segment of a listing and advances the request's page token. Each segment has its own
// stream, so that a slow caller keeps no stream open. If a stream fails, another node resumes from the last token.
func (o *operation) listSegment(request *pb.ListKeysRequest) (*pb.ListKeysResponse, error) {
	segment := new(pb.ListKeysResponse)
	err := o.retry(false, func(ctx context.Context, conn *grpc.ClientConn, options ...grpc.CallOption) error {
		stream, err := openStream(ctx, conn, "ListKeys", request, options...)
		if err != nil {
			return err
		}
		var last *pb.ListKeysResponse
		for hasProgress := false; ; {
			page := new(pb.ListKeysResponse)
			err := stream.RecvMsg(page)
			switch {
			case err == nil && len(page.GetNextPageToken()) == 0:
				// A page without a token completes the listing only if no error follows.
				last = page
			case err == nil:
				hasProgress = true
				segment.Keys = append(segment.Keys, page.GetKeys()...)
				segment.NextPageToken, request.PageToken = page.GetNextPageToken(), page.GetNextPageToken()
			case errors.Is(err, io.EOF) && last != nil:
				segment.Keys, segment.NextPageToken = append(segment.Keys, last.GetKeys()...), nil
				return nil
			case hasProgress && (errors.Is(err, io.EOF) || status.Code(err) == codes.DeadlineExceeded):
				// The segment has reached its size limit or its timeout.
				return nil
			default:
				return err
			}
		}
	})
	if len(segment.GetNextPageToken()) > 0 {
		// Deliver the keys received so far. The next segment resumes after them.
		return segment, nil
	}
	return segment, err
}
