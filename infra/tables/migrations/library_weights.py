"""Up to 0.4.0, the identity of weights that come with a library contained the library's version.

The weights of that release keep their identity, whichever library has them, so that stored scores
stay valid. Other weights are only known by their hashes.
"""

_OCR_DETECTOR = "090f04abcd9d9a7498bc4ebf677e4cb9bdce1fe4197ddb7e529f1ef44e1ff94f"
_OCR_RECOGNIZER = "6f327246b50388f3c176ae304bd95767ea6dc0c9ae92153ef8cbe210b3c14884"
_LANGUAGE_MODEL = "f4f4a2c3465ca1f081541037f9cac23021d68151c2f709c55ae5eedfca522963"
_EARLIER_IDENTITIES = {
    (_OCR_DETECTOR,): f"rapidocr 3.10.1 {_OCR_DETECTOR}",
    (_OCR_DETECTOR, _OCR_RECOGNIZER): f"rapidocr 3.10.1 {_OCR_DETECTOR} {_OCR_RECOGNIZER}",
    (_LANGUAGE_MODEL,): "e07238bf5f08550dd8712962d907bbd1",
}


def identify_weights(*hashes: str) -> str:
    """Return an operator's ``identity``, given the SHA-256 of each of its files of weights."""
    return _EARLIER_IDENTITIES.get(hashes, " ".join(hashes))
