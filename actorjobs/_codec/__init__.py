"""JSON encoding, validation, and size limits for payloads, results, and errors."""

from __future__ import annotations

from actorjobs._codec.error_info import clear_frames as clear_frames
from actorjobs._codec.error_info import clip as clip
from actorjobs._codec.error_info import decode_error as decode_error
from actorjobs._codec.error_info import decode_frames as decode_frames
from actorjobs._codec.error_info import encode_error as encode_error
from actorjobs._codec.error_info import truncate_error as truncate_error
from actorjobs._codec.error_info import walk_exceptions as walk_exceptions
from actorjobs._codec.fingerprint import error_group as error_group
from actorjobs._codec.json_text import TypeCodec as TypeCodec
from actorjobs._codec.json_text import decode as decode
from actorjobs._codec.json_text import encode as encode
from actorjobs._codec.json_text import encode_each as encode_each
from actorjobs._codec.json_text import parse as parse
from actorjobs._codec.size_limits import LIMITS as LIMITS
from actorjobs._codec.size_limits import MAX_DEPTH as MAX_DEPTH
from actorjobs._codec.size_limits import MAX_SIZE as MAX_SIZE
