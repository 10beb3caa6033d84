# The photographs of `make demo-paper`: files that scikit-image and scikit-learn install with their code.
#
# caption      what the image shows, written after looking at it
# attribution  author and licence, as in the package's documentation
# subject      how a crop's caption names the whole image
# crops        sizes (width, height) of crops on a grid; none for small or flat images
# things       where objects are, in pixels (left, top, right, bottom)
# grounds      where surfaces and backgrounds are, in the same form
#
# A crop's caption names the things and grounds that it contains (see photographs.py).

- file: astronaut.png
  package: scikit-image
  caption: A smiling astronaut in an orange pressure suit poses with her helmet between a flag of
    the United States and a model of the Space Shuttle.
  attribution: NASA, Great Images in NASA, https://flic.kr/p/r9qvLn
  licence: public domain
  subject: a portrait of an astronaut
  crops: [[256, 256], [256, 384]]
  things:
    the smiling face of a woman with short hair: [[172, 70, 275, 188]]
    the flag of the United States: [[0, 0, 95, 300]]
    a model of the Space Shuttle with its tanks: [[355, 0, 470, 290]]
    the wide metal neck ring of a space suit: [[112, 148, 305, 295]]
    a round mission patch: [[133, 346, 210, 423]]
    a badge with wings: [[277, 338, 330, 378]]
    a black helmet with a white rim: [[278, 344, 512, 512]]
  grounds:
    an orange pressure suit: [[22, 225, 362, 512]]
    a mottled pale backdrop: [[60, 0, 155, 200], [300, 0, 512, 270]]

- file: brick.png
  package: scikit-image
  caption: Long dark bricks with pale joints run from top to bottom, in grey.
  attribution: CC0Textures, Bricks25
  licence: CC0-1.0
  subject: a brick wall
  crops: [[384, 384]]
  grounds:
    long dark bricks with pale joints: [[0, 0, 512, 512]]

- file: camera.png
  package: scikit-image
  caption: A man in a dark overcoat bends to look through a small camera on a tripod, on a wide
    field of short grass, in black and white.
  attribution: Lav Varshney
  licence: CC0-1.0
  subject: a black-and-white photograph of a man with a camera
  crops: [[256, 256], [256, 384]]
  things:
    a man's face in profile: [[180, 90, 262, 200]]
    a small camera on a tripod: [[250, 135, 330, 230]]
    the legs of a tripod: [[230, 225, 410, 512]]
    a white tower and low domed buildings on the horizon: [[330, 115, 512, 235]]
    a man in a dark overcoat: [[0, 60, 235, 512]]
  grounds:
    a field of short grass: [[290, 235, 512, 512]]
    clear sky: [[0, 0, 512, 60], [280, 60, 512, 115]]

- file: cell.png
  package: scikit-image
  caption: A single round bright cell floats on a dark grey background, in a microscope image.
  attribution: Paul Müller et al., Optics Express 26(8), 2018, doi:10.1364/OE.26.010729
  licence: CC0-1.0
  subject: a microscope image of one cell
  crops: [[384, 384]]
  things:
    a round bright cell: [[362, 308, 495, 440]]
  grounds:
    a dark grey, faintly banded background: [[0, 0, 550, 300], [0, 300, 350, 660]]

- file: chelsea.png
  package: scikit-image
  caption: A tabby cat with green eyes and an orange nose looks past the camera, very close.
  attribution: Stefan van der Walt
  licence: CC0-1.0
  subject: a close portrait of a tabby cat
  crops: [[256, 256], [384, 256]]
  things:
    the cat's left-hand green eye: [[135, 85, 208, 148]]
    its right-hand green eye: [[293, 108, 342, 163]]
    its orange nose: [[235, 225, 293, 268]]
    the striped fur of its forehead: [[180, 0, 330, 100]]
    its white whiskers: [[0, 205, 200, 300]]

- file: chessboard_GRAY.png
  package: scikit-image
  caption: A flat black-and-white chessboard pattern.
  attribution: the scikit-image team
  licence: none stated; distributed with scikit-image under BSD-3-Clause

- file: chessboard_RGB.png
  package: scikit-image
  caption: A flat black-and-white chessboard pattern.
  attribution: the scikit-image team
  licence: none stated; distributed with scikit-image under BSD-3-Clause

- file: clock_motion.png
  package: scikit-image
  caption: A round wall clock is smeared sideways beyond recognition by the motion of the camera,
    in grey.
  attribution: Stefan van der Walt
  licence: public domain

- file: coffee.png
  package: scikit-image
  caption: A red-brown cup of espresso stands on its saucer beside a steel spoon, on a worn wooden
    table.
  attribution: Rachel Michetti, courtesy of Pikolo Espresso Bar
  licence: CC0-1.0
  subject: an espresso on a wooden table
  crops: [[256, 256], [384, 256], [256, 384]]
  things:
    a white-lined cup with espresso in it: [[173, 18, 408, 208]]
    the handle of a red-brown cup: [[196, 228, 262, 308]]
    the bowl of a steel spoon: [[326, 235, 406, 326]]
    a red-brown saucer: [[77, 65, 480, 388]]
  grounds:
    the grain of a wooden table: [[430, 0, 600, 400], [0, 110, 85, 400], [130, 0, 600, 60]]

- file: coins.png
  package: scikit-image
  caption: Twenty-four ancient coins lie in four rows on a dark surface, in black and white.
  attribution: Brooklyn Museum, https://www.brooklynmuseum.org/opencollection/archives/image/51611
  licence: no known copyright restrictions
  subject: a museum's photograph of Greek coins
  crops: [[256, 256]]
  grounds:
    rows of ancient coins with heads and figures on a dark surface: [[0, 0, 384, 303]]

- file: color.png
  package: scikit-image
  caption: A colour wheel runs from white in the middle through all hues to black at its rim.
  attribution: the scikit-image team
  licence: none stated; distributed with scikit-image under BSD-3-Clause

- file: grass.png
  package: scikit-image
  caption: Short grass with clover and a few fallen leaves, seen from above, in grey.
  attribution: linolafett, DeviantArt, Grass-01
  licence: CC0-1.0
  subject: a lawn seen from above
  crops: [[384, 384]]
  grounds:
    blades of grass, clover and fallen leaves: [[0, 0, 512, 512]]

- file: gravel.png
  package: scikit-image
  caption: Crushed grey stones cover the ground, seen from above.
  attribution: CC0Textures, Gravel04
  licence: CC0-1.0
  subject: gravel seen from above
  crops: [[384, 384]]
  grounds:
    crushed grey stones: [[0, 0, 512, 512]]

- file: horse.png
  package: scikit-image
  caption: The black silhouette of a standing horse faces right on a white ground.
  attribution: Andreas Preuss (marauder), https://openclipart.org/detail/158377/horse-by-marauder
  licence: CC0-1.0

- file: hubble_deep_field.jpg
  package: scikit-image
  caption: Hundreds of galaxies of many colours and shapes, and two bright stars with spikes of
    light, are scattered over black space.
  attribution: NASA, Hubble eXtreme Deep Field, HubbleSite release 2012-37
  licence: public domain
  subject: a deep view of the night sky
  crops: [[384, 384], [512, 384]]
  things:
    a white spiral galaxy seen from above: [[103, 378, 145, 422]]
    a large yellow galaxy with a soft glow: [[695, 445, 755, 505]]
    a bright star with spikes of light: [[735, 550, 775, 605], [238, 148, 270, 185]]
    a glowing orange galaxy: [[272, 90, 312, 128]]
    a small blue galaxy: [[386, 58, 424, 92]]
    a yellow galaxy tilted to one side: [[408, 695, 438, 738]]
  grounds:
    galaxies of many colours and shapes on black: [[0, 0, 1000, 872]]

- file: ihc.png
  package: scikit-image
  caption: Glands stained brown, with blue cell nuclei between them, fill a microscope picture of
    tissue.
  attribution: Center for Microscopy and Molecular Imaging (CMMI)
  licence: no known copyright restrictions
  subject: a microscope picture of stained tissue
  crops: [[256, 256]]
  things:
    a round gland cut across: [[250, 305, 385, 505]]
    a brown gland with a narrow pale opening: [[250, 0, 462, 298]]
    a brown gland of long cells side by side: [[0, 0, 270, 262]]
    a curved row of brown cells: [[0, 160, 160, 512]]
  grounds:
    pale tissue with blue cell nuclei: [[385, 290, 512, 512], [455, 0, 512, 290], [160, 250, 250, 512]]

- file: logo.png
  package: scikit-image
  caption: The logo of scikit-image shows a snake's head in a circle, part green drawing and part
    orange photograph.
  attribution: the scikit-image team
  licence: none stated; distributed with scikit-image under BSD-3-Clause

- file: microaneurysms.png
  package: scikit-image
  caption: A tiny grey detail of a retina shows thin dark vessels and two dark spots.
  attribution: Andreas Maier, High-Resolution Fundus Image Database
  licence: CC0-1.0

- file: moon.png
  package: scikit-image
  caption: The grey surface of the Moon, with one large round crater, a bright ridge and many small
    pits.
  attribution: not stated by scikit-image
  licence: none stated; distributed with scikit-image under BSD-3-Clause
  subject: the surface of the Moon
  crops: [[256, 256]]
  things:
    a large round crater: [[93, 60, 148, 115]]
    a bright ridge beside a dark pit: [[290, 78, 378, 190]]
    a patch of dark ground: [[215, 360, 295, 475]]
  grounds:
    smooth grey ground with small craters: [[0, 0, 512, 512]]

- file: motorcycle_left.png
  package: scikit-image
  caption: A red Yamaha motorcycle stands on the concrete floor of a garage, in front of a wooden
    bench and steel shelves full of boxes.
  attribution: Nesic, Westling, Wang, Kitajima, Krathwohl and Scharstein, Middlebury College, stereo
    data sets of 2014
  licence: none stated; distributed with scikit-image under BSD-3-Clause
  subject: a motorcycle in a garage
  crops: [[256, 256], [384, 256], [256, 384]]
  things:
    a front wheel with a brake disc: [[512, 285, 684, 452]]
    a rear wheel with curved spokes: [[120, 237, 280, 405]]
    a shining engine: [[330, 235, 480, 380]]
    a red fuel tank with the word YAMAHA: [[325, 162, 490, 255]]
    a black padded seat: [[138, 158, 358, 258]]
    a round headlamp: [[505, 122, 565, 188]]
    a weathered wooden bench: [[40, 105, 285, 235]]
    a red plastic tub: [[548, 180, 618, 252]]
    steel shelves with cardboard boxes: [[340, 0, 720, 275]]
  grounds:
    a concrete floor: [[0, 300, 120, 500], [120, 405, 741, 500], [280, 385, 510, 500]]

- file: motorcycle_right.png
  package: scikit-image
  caption: A red Yamaha motorcycle stands in a garage in front of a wooden bench and steel shelves,
    seen from slightly further to the right.
  attribution: Nesic, Westling, Wang, Kitajima, Krathwohl and Scharstein, Middlebury College, stereo
    data sets of 2014
  licence: none stated; distributed with scikit-image under BSD-3-Clause

- file: page.png
  package: scikit-image
  caption: A photographed page of a manual with the heading “Region-based segmentation”, a paragraph
    of text and a line of code.
  attribution: not stated by scikit-image
  licence: none stated; distributed with scikit-image under BSD-3-Clause

- file: phantom.png
  package: scikit-image
  caption: Grey and black ellipses inside a white oval outline on black, a test pattern for
    tomography.
  attribution: after L. A. Shepp and B. F. Logan, 1974
  licence: none stated; distributed with scikit-image under BSD-3-Clause

- file: retina.jpg
  package: scikit-image
  caption: The back of a human eye, an orange-red round field with branching blood vessels, a bright
    optic disc on the left and a dark spot in the middle.
  attribution: Mikael Häggström, Medical gallery of Mikael Häggström 2014
  licence: CC0-1.0
  subject: a photograph of the back of a human eye
  crops: [[704, 704]]
  things:
    the bright optic disc where the vessels meet: [[122, 542, 318, 757]]
    the dark spot of the macula: [[605, 600, 815, 805]]
    a small square notch in the rim: [[1138, 130, 1228, 222]]
  grounds:
    orange-red tissue with branching blood vessels: [[200, 200, 1210, 1210]]

- file: rocket.jpg
  package: scikit-image
  caption: A white rocket stands upright on its launch pad between steel masts, under a deep blue
    evening sky, with floodlights shining at its foot.
  attribution: SpaceX, https://www.flickr.com/photos/spacexphotos/16511594820
  licence: public domain
  subject: a rocket on its launch pad in the evening
  crops: [[256, 256], [384, 256], [256, 384]]
  things:
    a white rocket: [[305, 125, 338, 408]]
    a tall steel lattice mast: [[0, 0, 90, 427], [560, 0, 640, 427]]
    a slender lightning mast: [[168, 122, 206, 400], [438, 122, 476, 427]]
    bright floodlights with rays: [[133, 355, 168, 400], [178, 375, 210, 420], [95, 400, 125, 427],
      [345, 378, 382, 418], [418, 370, 450, 410], [438, 400, 470, 427]]
  grounds:
    a deep blue evening sky: [[0, 0, 640, 350]]

- file: text.png
  package: scikit-image
  caption: Handwritten formulas on lined paper, seen at a steep angle, in grey.
  attribution: Wikipedia, File:Corner.png
  licence: public domain

- file: china.jpg
  package: scikit-learn
  caption: A tall Chinese tower with red galleries and orange-tiled roofs rises above trees beside
    a wide misty lake.
  attribution: danielbuechele, https://www.flickr.com/photos/danielbuechele/6061409035
  licence: CC-BY-2.0
  subject: a Chinese tower above a lake
  crops: [[256, 256], [384, 256], [256, 384]]
  things:
    the top roof of a tower with orange tiles and green edges: [[95, 30, 320, 137]]
    galleries with red columns: [[78, 185, 345, 345]]
    a tall dark conifer: [[545, 135, 640, 427]]
    a small island with trees: [[422, 222, 502, 246]]
  grounds:
    green tree tops: [[0, 335, 290, 427], [340, 300, 575, 427]]
    a misty lake with small boats: [[345, 225, 550, 320]]
    a pale sky: [[325, 0, 640, 200], [0, 0, 90, 140]]

- file: flower.jpg
  package: scikit-learn
  caption: An orange dahlia in full bloom stands out against a blurred dark green background.
  attribution: vultilion, https://www.flickr.com/photos/vultilion/6056698931 (the package's note
    names danielbuechele but links to this photographer)
  licence: CC-BY-2.0
  subject: a dahlia in a garden
  crops: [[256, 256], [384, 256], [256, 384]]
  things:
    an orange dahlia in full bloom: [[168, 84, 447, 360]]
    the top of a second flower: [[287, 374, 470, 427]]
    a yellow bud: [[577, 392, 622, 427]]
  grounds:
    blurred dark green leaves: [[0, 0, 160, 427], [455, 0, 640, 427], [160, 0, 455, 80]]
